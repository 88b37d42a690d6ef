"""Dashboard, alert rules and docs/reference/metrics.md agree with a running server."""

from __future__ import annotations

import inspect
import json
import re
import shutil
import ssl
import subprocess
import urllib.request
from pathlib import Path

import pytest
import trustme
from prometheus_client.parser import text_string_to_metric_families

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, until
from support.processes import eventually
from vaylix_protocol import reasons
from vaylix_server.telemetry.metrics import Metrics
from vaylix_server.testing import ClusterProcesses

ROOT = Path(__file__).resolve().parents[2]
MONITORING = ROOT / "deploy" / "monitoring"
PAGE = (ROOT / "docs/reference/metrics.md").read_text(encoding="utf-8")
RULES = (MONITORING / "alerts.yaml").read_text(encoding="utf-8")
DASHBOARD = json.loads((MONITORING / "grafana.json").read_text(encoding="utf-8"))
STATS = {panel["title"]: panel for panel in DASHBOARD["panels"] if panel["type"] == "stat"}
# Prometheus itself adds these.
SCRAPE_LABELS = {"instance", "job"}
# The default of Prometheus, which the guide keeps.
SCRAPE_SECONDS = 60


def queries():
    """Return each query with the texts that show its labels."""
    alerts = re.split(r"^ +- alert: ", RULES, flags=re.MULTILINE)[1:]
    for alert in alerts:
        (query,) = re.findall(r"^ +expr: (.*)$", alert, re.MULTILINE)
        yield alert.partition("\n")[0], query, set(re.findall(r"\$labels\.(\w+)", alert))
    for variable in DASHBOARD["templating"]["list"]:
        if variable["type"] == "query":
            (label,) = re.findall(r"label_values\(\w+, (\w+)\)", variable["query"])
            yield variable["label"], variable["query"], {label}
    for panel in DASHBOARD["panels"]:
        for target in panel["targets"]:
            legend = set(re.findall(r"\{\{(\w+)\}\}", target["legendFormat"]))
            yield panel["title"], target["expr"], legend


@pytest.fixture(scope="module")
def scraped(tmp_path_factory):
    """Return the labels of each metric that the leader of an encrypted cluster shows."""
    directory, authority = tmp_path_factory.mktemp("monitoring"), trustme.CA()
    issued = authority.issue_cert("127.0.0.1")
    issued.private_key_and_cert_chain_pem.write_to_path(directory / "own.pem")
    authority.cert_pem.write_to_path(directory / "ca.pem")
    context = ssl.create_default_context(cafile=str(directory / "ca.pem"))
    own = directory / "own.pem"
    (directory / "store").mkdir()
    (directory / "backup.key").write_text("5a" * 32)
    flags = (
        f"--backup-url={directory}/store",
        f"--backup-key-file={directory}/backup.key",
        "--ssl",
        "--max-memory-bytes=4000000000",
        "--memory-quotas=k*=1MB,cache/*=1MB:evict",
        f"--tls-cert={own}",
        f"--tls-key={own}",
        f"--tls-client-ca={directory}/ca.pem",
    )
    context.load_cert_chain(own)
    with ClusterProcesses(
        directory, *flags, "--http-bind=127.0.0.1:0", count=2, tls=context
    ) as two:
        leader = two.wait_for_leader()
        with two.admin(leader) as client:
            for command in (vtp.Set(b"k", b"v"), vtp.Save(), vtp.BackupTo("a.json")):
                assert client.ask(command) == vtp.Ok()
        (url,) = re.findall(r"http://127\S+", "\n".join(two.nodes[leader].lines))

        def after_first_upload():
            with urllib.request.urlopen(url, timeout=30) as answer:
                text = answer.read().decode()
            return "vaylix_backup_oldest" in text and text

        text = eventually(after_first_upload)
    assert 'vaylix_storage_quota_used_bytes{keys="k*"} 130.0' in text
    labels: dict[str, set[str]] = {"up": set()}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            labels.setdefault(sample.name, set()).update(sample.labels)
    return labels


@pytest.mark.medium
@pytest.mark.parametrize(("title", "query", "shown"), list(queries()))
def test_a_query_names_metrics_and_labels_that_exist(scraped, title, query, shown):
    names = re.findall(r"\b(?:vaylix|process)_\w+|\bup\b", query)
    assert names
    assert set(names) <= scraped.keys()
    known = SCRAPE_LABELS.union(*(scraped[name] for name in names))
    for group in re.findall(r"\bby \(([^)]*)\)", query):
        assert set(group.split(", ")) <= known
    for selector in re.findall(r"\{([^}]*)\}", query):
        assert set(re.findall(r"(\w+)=", selector)) <= known
    assert shown <= known


@pytest.mark.parametrize("title", STATS)
def test_a_single_figure_is_the_present_one_and_has_no_default_colour(title):
    panel = STATS[title]
    assert all(target["instant"] and not target["range"] for target in panel["targets"])
    has_thresholds = "thresholds" in panel["fieldConfig"]["defaults"]
    assert has_thresholds == (panel["options"]["colorMode"] != "none")


@pytest.mark.parametrize(
    ("title", "good", "bad"),
    [
        ("Ready", 1, 0),
        ("Leader", 1, 0),
        ("Problems", 0, 1),
        ("Maintenance", 0, 1),
        ("Voters that may fail", 1, 0),
        ("Age of the last backup", 25 * 3600, 27 * 3600),
        ("Certificate, days left", 365, 13),
    ],
)
def test_only_a_good_figure_is_green(title, good, bad):
    base, *steps = STATS[title]["fieldConfig"]["defaults"]["thresholds"]["steps"]

    def colour(value):
        return [base, *(step for step in steps if step["value"] <= value)][-1]["color"]

    assert colour(good) == "green"
    assert colour(bad) in {"red", "orange"}
    assert base["color"] != "green", "a panel without data has this colour"


@pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is not installed")
def test_the_dashboard_shows_a_dead_node_as_not_ready(tmp_path):
    query = STATS["Ready"]["targets"][0]["expr"].replace("$instance", "x")
    case = {
        "interval": "1m",
        "input_series": [
            {"series": 'vaylix_server_ready{instance="x"}', "values": "1 stale"},
            {"series": 'up{instance="x"}', "values": "1 0"},
        ],
        "promql_expr_test": [
            {
                "expr": f"sum({query})",
                "eval_time": at,
                "exp_samples": [{"labels": "{}", "value": value}],
            }
            for at, value in (("0m", 1), ("1m", 0))
        ],
    }
    (path := tmp_path / "test.json").write_text(json.dumps({"tests": [case]}))
    subprocess.run([shutil.which("promtool"), "test", "rules", path], check=True, timeout=120)


def seconds(duration):
    return int(duration[:-1]) * {"s": 1, "m": 60, "h": 3600}[duration[-1]]


def test_each_range_holds_four_samples_of_the_default_scrape():
    """Grafana's `$__rate_interval` is four times the `interval` of a query, or of 15 s."""
    targets = [target for panel in DASHBOARD["panels"] for target in panel["targets"]]
    targets += [{"expr": query} for query in re.findall(r"expr: (.*)", RULES)]
    ranges = {}
    for target in targets:
        rate_interval = f"{4 * seconds(target.get('interval', '15s'))}s"
        query = target["expr"].replace("$__rate_interval", rate_interval)
        ranges |= {(query, each): seconds(each) for each in re.findall(r"\[(.*?)\]", query)}
    assert ranges
    assert [where for where, length in ranges.items() if length < 4 * SCRAPE_SECONDS] == []


@pytest.mark.medium
@pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is not installed")
@pytest.mark.parametrize("scrape_seconds", [15, SCRAPE_SECONDS])
def test_stalled_writes_alert_whenever_the_scrapes_come(tmp_path, scrape_seconds):
    # By node: whether it reports at a second, and the minutes at which its alert fires.
    nodes = {
        "steady": (lambda at: at >= 300, range(7, 21)),
        "pausing": (lambda at: at >= 300 and at // 60 % 2, range(11, 21)),
        "once": (lambda at: 300 <= at < 345, ()),
    }
    cases = []
    for offset in range(0, scrape_seconds, 5):
        for reports, minutes in nodes.values():
            values = " ".join(
                "_" if at % scrape_seconds != offset else str(int(reports(at)))
                for at in range(0, 1200, 5)
            )
            checks = [
                {
                    "expr": 'count(ALERTS{alertstate="firing"}) or vector(0)',
                    "eval_time": f"{minute}m",
                    "exp_samples": [{"labels": "{}", "value": int(bool(minutes))}],
                }
                for minute in minutes or range(21)
            ]
            series = [{"series": "vaylix_replication_writes_stalled", "values": values}]
            cases.append({"interval": "5s", "input_series": series, "promql_expr_test": checks})
    test = {"rule_files": [str(MONITORING / "alerts.yaml")], "tests": cases}
    (path := tmp_path / "test.json").write_text(json.dumps(test))
    subprocess.run([shutil.which("promtool"), "test", "rules", path], check=True, timeout=120)


def documented(heading):
    """Return the names in the first column of a section's tables, behind their table's prefix."""
    section = PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    names = set()
    for table in re.findall(r"(?:^\|.*\n)+", section, re.MULTILINE):
        head, *cells = (re.findall(r"`(\w+)`", row.split("|")[1]) for row in table.splitlines())
        names |= {"".join(head) + name for cell in cells for name in cell}
    return names


@pytest.mark.medium
def test_the_page_lists_exactly_the_metrics_and_alerts_that_exist(scraped):
    histograms = {name.removesuffix("_bucket") for name in scraped if name.endswith("_bucket")}
    others = {name for name in scraped if name.rpartition("_")[0] not in histograms}
    assert documented("Metrics") == histograms | {n for n in others if n.startswith("vaylix_")}
    assert documented("Alerts") == set(re.findall(r"- alert: (\w+)", RULES))


def test_each_metric_is_set_somewhere():
    """The documented metrics that are not stored in these fields are computed at each scrape."""
    paths = (path for kind in ("py", "pyx") for path in ROOT.glob(f"packages/*/src/**/*.{kind}"))
    source = "".join(path.read_text(encoding="utf-8") for path in paths)
    assigned = set(re.findall(r"metrics\.(\w+)(?=(?:, [\w.]+)* \+?= (?!0\n))", source))
    fields = {name for name, _ in inspect.getmembers(Metrics, inspect.isdatadescriptor)}
    assert fields - assigned == {"errors_by_code", "error_replies"}
    assert "metrics.count_error(" in source


@pytest.mark.medium
async def test_the_read_index_lag_counts_the_entries_that_wait_to_be_applied(tmp_path):
    async def has_lag(count):
        return (await follower.fields(vtp.Metrics()))["vaylix.server.read.index.lag"] == str(count)

    async with LocalCluster(tmp_path, count=2) as cluster:
        leader, follower = await cluster.roles()
        assert await follower.ask(vtp.PauseReplication()) == vtp.Ok()
        for _ in range(3):
            assert await leader.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
        ahead, behind = [int((await n.health())["last_applied_index"]) for n in (leader, follower)]
        assert ahead - behind >= 3
        await until(lambda: has_lag(ahead - behind))
        assert await follower.ask(vtp.ResumeReplication()) == vtp.Ok()
        await until(lambda: has_lag(0))


def test_the_page_lists_exactly_the_reasons_of_health():
    def with_literals(text):
        text = text.replace("task_failed_{task}", "task_failed_NAME")
        return re.sub(r"\breasons\.([A-Z_]+)", lambda name: f'"{getattr(reasons, name[1])}"', text)

    sources = {
        path: with_literals(path.read_text(encoding="utf-8"))
        for package in ("server", "node")
        for path in ROOT.glob(f"packages/vaylix-{package}/src/**/*.py")
    }
    found = set()
    for path, text in sources.items():
        if path.name == "report.py":
            # The reasons that follow from the state of a node.
            methods = re.findall(r"def \w+_reason\(.*?\n\n", text, re.DOTALL)
            found.update(re.findall(r'"([a-z]+_[a-z_]+)"', "".join(methods)))
        elif path.name == "fence.py":
            found.update(re.findall(r'^    [A-Z_]+ = "(\w+)"$', text, re.MULTILINE))
        elif path.name != "problems.py":
            constants = dict(re.findall(r'^(\w+): Final = "(\w+)"$', text, re.MULTILINE))
            for literal, constant in re.findall(
                r'problems\.report\(\s*(?:"(\w+)"|([A-Z_]+))', text
            ):
                found.add(literal or constants[constant])
    assert found <= documented("Health")
    assert all(
        any(f'"{name}"' in text for text in sources.values()) for name in documented("Health")
    )
    assert {"awaiting_leader", "directory_lost", "log_failed", "memory_low"} <= found


@pytest.mark.medium
@pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is not installed")
def test_prometheus_accepts_every_query_and_fires_the_alerts_that_it_should(tmp_path):
    rules = [
        {"record": f"query_{number}", "expr": query.replace("$__rate_interval", "1m")}
        for number, (_, query, _) in enumerate(queries())
        if not query.startswith("label_values")
    ]
    (tmp_path / "all.json").write_text(json.dumps({"groups": [{"name": "all", "rules": rules}]}))
    for action, path in (
        ("check", tmp_path / "all.json"),
        ("check", MONITORING / "alerts.yaml"),
        ("test", Path(__file__).with_name("alerts_test.yaml")),
    ):
        subprocess.run([shutil.which("promtool"), action, "rules", path], check=True, timeout=120)


@pytest.mark.long
def test_the_lag_of_a_lost_follower_grows_with_each_write(tmp_path):
    def lag():
        with urllib.request.urlopen(url, timeout=30) as answer:
            line = f'vaylix_replication_lag_entries{{follower="{lost}"}} '
            return float(answer.read().decode().partition(line)[2].split()[0])

    with ClusterProcesses(tmp_path, "--http-bind=127.0.0.1:0") as cluster:
        leader = cluster.wait_for_leader()
        lost = min(set(cluster.nodes) - {leader})
        (url,) = re.findall(r"http://127\S+", "\n".join(cluster.nodes[leader].lines))
        eventually(lambda: lag() == 0)
        cluster.nodes[lost].kill()
        with cluster.admin(leader) as client:
            assert client.ask_all([vtp.Set(b"k", b"v")] * 100) == [vtp.Ok()] * 100
        assert 100 <= lag() < 110
