"""How the command line is read, and each flag of 0.9 with its variable and its default."""

import re

import pytest
import trustme

from support.processes import vaylix

pytestmark = pytest.mark.long

# The flag, its default (`-` is unset), another value, and where INFO shows it (`.` is the name of
# the flag under `runtime`). compatibility.md has the defaults that are not those of 0.9.
TABLE = """
bind                                127.0.0.1      [::1]
port                                9173           65535
max-connections                     4096           7
snapshot-interval-seconds           -              3601      .
expiration-sweep-interval-seconds   -              3602      .
idle-timeout-seconds                -              3603      .
ssl                                 -              true
tls-cert                            -              cert.pem
tls-key                             -              key.pem
tls-client-ca                       -              ca.pem
data-dir                            default.vaylix data
backup-dir                          -              dumps
wal-sync                            sync           buffered  persistence.wal_sync_policy
user                                vaylix         ann
password                            vaylix         secret
disable-auth                        false          true      security.insecure_auth_disabled
disable-compression                 false          true
log-requests                        false          true
max-request-payload-bytes           1048576        500000    .
max-key-bytes                       1024           100       .
max-value-bytes                     262144         1000      .
max-keys-per-batch                  256            11        .
max-transaction-queue-len           128            12        .
requests-per-second                 -              200       .
request-burst                       -              401       .
audit-log-path                      -              trail.log
audit-commands                      false          true
slow-command-threshold-ms           100            13        .
wal-segment-size-bytes              67108864       8192      .
wal-retain-segments                 128            14        .
transaction-max-seconds             30             15        .
auth-failure-window-seconds         300            16        .
auth-failure-limit                  5              17        .
auth-lockout-seconds                900            18        .
replication-role                    standalone     follower
node-id                             -              a         replication.node_id
replication-group-id                default        shop      replication.group_id
replication-advertise-addr          -              a.test:1
replication-upstream                -              b.test:2
replication-user                    -              peer
replication-password                -              secret
write-ack-mode                      majority       all       replication.write_ack_mode
replication-ack-timeout-ms          5000           19
replication-poll-interval-ms        250            20
replication-fetch-batch-size        256            21
replication-stale-after-seconds     15             22
replication-heartbeat-interval-ms   300            23
replication-election-timeout-min-ms 1500           240
replication-election-timeout-max-ms 3000           250
cluster-peers                       -              a@a.test:1,b@b.test:2
"""
ROWS = [line.split() for line in TABLE.strip().splitlines()]
DEFAULTS = {row[0]: row[1] for row in ROWS}
VALUES = {row[0]: row[2] for row in ROWS}
IN_INFO = {
    name: f"runtime.{name.replace('-', '_')}" if key == ["."] else key[0]
    for name, _, _, *key in ROWS
    if key
}
LINE = re.compile(r'(?:# )?(\S+) (?:= "?(.*?)"?(?:  # .*)?|is unset|comes (from \S+))')


@pytest.fixture
def tls_files(tmp_path, monkeypatch):
    """The files of the table, in the working directory: `config show` reads them."""
    authority = trustme.CA()
    issued = authority.issue_cert("127.0.0.1")
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    issued.cert_chain_pems[0].write_to_path(tmp_path / "cert.pem")
    issued.private_key_pem.write_to_path(tmp_path / "key.pem")
    monkeypatch.chdir(tmp_path)


def variable(name):
    return "VAYLIX_" + name.upper().replace("-", "_")


def shown(*words, **variables):
    """Return the settings of the table as they were read; of a password, only its source."""
    ended = vaylix(*words, "config", "show", **variables)
    assert (ended.code, ended.err) == (0, "")
    lines = map(LINE.fullmatch, ended.out.splitlines())
    return {line[1]: line[2] or line[3] or "-" for line in lines if line and line[1] in VALUES}


def test_each_flag_has_its_default():
    assert shown() == DEFAULTS


@pytest.mark.usefixtures("tls_files")
def test_each_variable_wins_over_the_default():
    secrets = {name: f"from {variable(name)}" for name in VALUES if "password" in name}
    assert shown(**{variable(name): value for name, value in VALUES.items()}) == VALUES | secrets


@pytest.mark.parametrize("between", [" ", "="])
@pytest.mark.usefixtures("tls_files")
def test_each_flag_wins_over_its_variable(between):
    flags = [
        f"--{name}" if value == "true" else f"--{name}{between}{value}"
        for name, value in VALUES.items()
    ]
    variables = {variable(name): "1" if text == "-" else text for name, text in DEFAULTS.items()}
    secrets = {name: f"from --{name}" for name in VALUES if "password" in name}
    found = shown(*" ".join(flags).split(), **variables | {"VAYLIX_SSL": "false"})
    assert found == VALUES | secrets


@pytest.mark.usefixtures("tls_files")
def test_ssl_takes_a_value_and_peers_may_be_repeated():
    peers = "--cluster-peers=a@a.test:1 --cluster-peers=b@b.test:2,c@c.test:3"
    words = f"--ssl true {peers} --node-id=a --password=secret".split()
    words += ["--tls-cert=cert.pem", "--tls-key=key.pem"]
    found = shown(*words, VAYLIX_DISABLE_AUTH="false")
    assert (found["ssl"], found["disable-auth"]) == ("true", "false")
    assert found["cluster-peers"] == "a@a.test:1,b@b.test:2,c@c.test:3"


def test_a_server_runs_with_what_it_was_given(start, tmp_path):
    backups, trail = tmp_path / "new/backups", tmp_path / "logs/trail.log"
    flags = ("--disable-compression", f"--backup-dir={backups}", f"--audit-log-path={trail}")
    node = start(*flags, environment={variable(name): VALUES[name] for name in IN_INFO})
    assert (backups.is_dir(), trail.is_file()) == (True, True)
    with node.connect() as client:
        info = client.entries("info")
        assert client.say("backup to a.json") == "OK"
    assert {name: info[key] for name, key in IN_INFO.items()} == {
        name: VALUES[name] for name in IN_INFO
    }
    assert info["transport.compression"] == "none"
    assert info["transport.compression_threshold_bytes"] == "0"
    assert (backups / "a.json").is_file()
    warning = "[WARN] [server.security] authentication is disabled"
    assert any(line.startswith(warning) for line in node.process.lines)


USAGE_ERRORS = """
--nonsense                       => --nonsense
argument                         => argument
--port=0 --port=0                => --port was given more than once
--disable-auth=true              => does not take a value
VAYLIX_DISABLE_AUTH=2            => VAYLIX_DISABLE_AUTH: expected true or false
VAYLIX_SSL=Sure                  => VAYLIX_SSL: expected true or false
--wal-sync Sink                  => expected one of buffered, flush, sync
--port 65536                     => --port: expected a whole number from 0 to 65535
VAYLIX_MAX_KEY_BYTES=            => VAYLIX_MAX_KEY_BYTES
--requests-per-second 0          => --requests-per-second
--snapshot-interval-seconds 0    => --snapshot-interval-seconds
--tls-client-ca ca.pem           => --tls-client-ca requires --ssl
--node-id a --cluster-peers a:1  => cluster peers must use node_id@host:port form
--node-id a --cluster-peers a@   => cluster peer entries must include both node_id and host:port
--transport quic                 => 'quic' for --transport: expected one of memory, tcp
--transport memory               => memory is for clients in the same process only
storage verify                   => --data-dir
--wal-sync no pitr inspect --data-dir a    => expected one of buffered, flush, sync
--port 0 storage verify --data-dir a       => cannot be used with this command
pitr restore --source-dir a --target-dir b => exactly one of --to-sequence
pitr restore --source-dir a --target-dir b --to-sequence 1 --to-timestamp-ms 1 => exactly one of
"""


@pytest.mark.parametrize(
    ("line", "said"),
    [tuple(map(str.strip, row.split("=>"))) for row in USAGE_ERRORS.strip().splitlines()],
)
def test_usage_errors_exit_with_2_and_touch_nothing(tmp_path, line, said):
    variables = dict([line.split("=")]) if line.startswith("VAYLIX_") else {}
    ended = vaylix(*([] if variables else line.split()), cwd=tmp_path, VAYLIX_PORT=0, **variables)
    assert (ended.code, ended.out) == (2, "")
    assert said in ended.err
    assert "Traceback" not in ended.err
    assert list(tmp_path.iterdir()) == []


def test_help_names_every_flag_and_nothing_is_started(tmp_path):
    ended = vaylix("--help", cwd=tmp_path)
    assert (ended.code, ended.err) == (0, "")
    assert ended.out.startswith("Usage: vaylix ")
    assert {f"--{name}" for name in VALUES} <= set(ended.out.split())
    assert list(tmp_path.iterdir()) == []
