# Turns on TLS for clients and between the nodes. It needs the Secret `vaylix-tls`; see ../README.md.
apiVersion: v1
kind: ConfigMap
metadata:
  name: vaylix-tls
  labels: {app: vaylix}
data:
  VAYLIX_SSL: "true"
  VAYLIX_TLS_CERT: /run/secrets/vaylix-tls/tls.crt
  VAYLIX_TLS_KEY: /run/secrets/vaylix-tls/tls.key
  VAYLIX_TLS_PEER_CA: /run/secrets/vaylix-tls/ca.crt
