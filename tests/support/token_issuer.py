"""An issuer of tokens like those of Kubernetes service accounts."""

import json
import time

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

ISSUER = "https://issuer.invalid"
POD = "system:serviceaccount:shop:web"
QUERY = f"issuer={ISSUER}&audience=vaylix"


class TokenIssuer:
    """Signs with its newest key, and publishes only that."""

    def __init__(self, folder):
        self.keys_file, self.token_file = folder / "jwks.json", folder / "token"
        self.url = f"jwt+file://{self.keys_file}?{QUERY}"
        self.use_key("first")

    def use_key(self, key_id, algorithm="ES256", key=None):
        self.key = key or ec.generate_private_key(ec.SECP256R1())
        self.key_id, self.algorithm = key_id, algorithm
        public = jwt.get_algorithm_by_name(algorithm).to_jwk(self.key.public_key(), as_dict=True)
        self.jwk = public | {"kid": key_id, "alg": algorithm, "use": "sig"}
        self.publish(self.jwk)

    def publish(self, *keys):
        self.keys_file.write_text(json.dumps({"keys": keys}))

    def claims(self, seconds=3600, **changes):
        """A change to None leaves the claim out."""
        now = time.time()
        claims = {"iss": ISSUER, "aud": ["vaylix"], "sub": POD, "exp": now + seconds}
        claims |= {"iat": int(now), "nbf": int(now), "kubernetes.io": {"namespace": "shop"}}
        return {name: value for name, value in (claims | changes).items() if value is not None}

    def token(self, seconds=3600, **changes):
        claims = self.claims(seconds, **changes)
        return jwt.encode(claims, self.key, self.algorithm, {"kid": self.key_id})

    def project(self, seconds=3600, **changes):
        """Replace the token file as the kubelet does: it is a link to a new file each time."""
        data = self.token_file.with_name(f"..{time.monotonic_ns()}")
        data.write_text(self.token(seconds, **changes))
        link = data.with_name("..link")
        link.symlink_to(data)
        link.replace(self.token_file)
