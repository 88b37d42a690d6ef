"""The command `vaylix-bench`.

Exit codes: 0 after a run without failures; 1 if operations failed or it could not run; 2 for a
usage error; 130 after Ctrl-C.
"""

from __future__ import annotations

import asyncio
import signal
import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from vaylix_bench.certificates import write_certificates
from vaylix_bench.latencies import Summary
from vaylix_bench.load import run
from vaylix_bench.managed import ManagedServers, serve
from vaylix_bench.plan import DEPTHS, Plan, Target, Workload
from vaylix_bench.report import WITHOUT_RESTORE, Report
from vaylix_bench.sharing import SharedServerError
from vaylix_bench.targets import redis_target, vaylix_target
from vaylix_client import ClientError
from vaylix_client.flags import LocalPath
from vaylix_protocol.internal import EscapingCommand, draw_progress, filter_stderr, join_lines, say

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


_EXIT_INTERRUPTED: Final = 130
_EXIT_TERMINATED: Final = 143


_SIZE_NAMES: Final = ("connections", "keyspace", "value_size", "seed_keys")
_PRESETS: Final = {
    # The workload, and the sizes in the order of `_SIZE_NAMES`.
    "baseline-single-node": (Workload.MIXED, (64, 25_000, 512, 8192)),
    "baseline-quorum": (Workload.SET, (32, 10_000, 256, 4096)),
    "transaction-flow": (Workload.TRANSACTION_FLOW, (16, 10_000, 256, 0)),
    "backup-restore": (Workload.BACKUP_RESTORE, (1, 1000, 256, 128)),
    "auth-rbac-churn": (Workload.AUTH_RBAC_CHURN, (4, 10_000, 64, 0)),
    "quorum-write-cost": (Workload.QUORUM_WRITE_COST, (32, 10_000, 256, 0)),
}


def _option(name: str, **attributes: Any) -> Callable[[Any], Any]:
    """Return an option with its environment variable."""
    variable = "VAYLIX_BENCH_" + name.upper().replace("-", "_")
    return click.option(f"--{name}", envvar=variable, show_envvar=True, **attributes)


_SIZES: Final = (
    _option("connections", type=click.IntRange(1), help="Concurrent connections."),
    _option("pipeline-depth", type=click.IntRange(0), help="Requests per pipeline."),
    _option("keyspace", type=click.IntRange(1), help="Number of distinct keys."),
    _option("value-size", type=click.IntRange(0), help="Value size in bytes."),
    _option("seed-keys", type=click.IntRange(0), help="Keys written before the run."),
)
_ALWAYS: Final = (
    _option("duration-seconds", type=click.IntRange(1), default=30, show_default=True),
    _option(
        "rate", type=click.IntRange(1), help="Operations per second, however slow the server is."
    ),
    _option("compare", metavar="redis://HOST:PORT", help="Also run the same load against Redis."),
    click.option(
        "--output",
        type=click.Choice(["json", "text"]),
        help="Default: text on a terminal, else json.",
    ),
)
_TARGET: Final = (
    _option("addr", metavar="HOST:PORT", help="Server address."),
    _option("url", metavar="URL", help="Instead of --addr: a URL as vaylix-client takes it."),
    _option("username"),
    _option("password"),
    _option("tls", is_flag=True, help="Connect with TLS; needs --tls-ca-cert."),
    _option("tls-ca-cert", type=LocalPath(Path)),
    _option("tls-client-cert", type=LocalPath(Path)),
    _option("tls-client-key", type=LocalPath(Path)),
)
_MANAGED: Final = (
    _option("username", default="vaylix", show_default=True),
    _option("password", default="vaylix", show_default=True),
    _option("tls", is_flag=True, help="Serve with certificates generated for the run."),
    _option("mtls", is_flag=True, help="Also require client certificates; needs --tls."),
    _option("server-bin", default="vaylix", show_default=True, help="Server executable."),
    _option("workdir", type=LocalPath(Path), help="Directory for the server's files."),
    _option("wal-sync", type=click.Choice(["buffered", "flush", "sync"]), default="sync"),
    _option("write-ack-mode", type=click.Choice(["local", "majority", "all"]), default="majority"),
)
_WORKLOAD: Final = _option(
    "workload",
    type=click.Choice([each.value for each in Workload]),
    default="mixed",
    show_default=True,
    help="backup-restore sends RESTORE only to a managed server.",
)


class _Group(EscapingCommand, click.Group):
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Run as the command of the process."""
        filter_stderr()
        return super().__call__(*args, **kwargs)


@click.group(cls=_Group, context_settings={"max_content_width": 100})
@click.version_option(package_name="vaylix-bench")
def main() -> None:
    """Generate load on a Vaylix server and report throughput and latency."""


def _with(*options: Callable[[Any], Any]) -> Callable[[Any], Any]:
    def add(command: Any) -> Any:
        for option in reversed(options):
            command = option(command)
        return command

    return add


@main.command("run")
@_with(*_TARGET, _WORKLOAD, *_SIZES, *_ALWAYS)
def _run(workload: str, **given: Any) -> None:
    """Run a custom workload against a server."""
    _measure(_plan("custom", Workload(workload), (), given), _target(given), given)


@main.command("example-certs")
@click.option("--out-dir", type=LocalPath(Path), required=True)
def _example_certs(out_dir: Path) -> None:
    """Write certificates for trying mutual TLS."""
    with _exit_on_failure():
        write_certificates(out_dir, with_client=True)
    plan = Plan(
        profile="example-certs", workload=Workload.PING, keyspace=1, value_size=0, seed_keys=0
    )
    nothing = Summary(0, 0, 0, 0, 0, 0.0)
    report = Report(plan=plan, address=str(out_dir), completed=0, failed=0, latencies=nothing)
    _emit(*report.as_json().split("\n"))


def _add_profile(name: str, usual: Workload, preset: tuple[int, ...]) -> None:
    """Add the command of a profile, and its variant with managed servers."""
    # Baselines are compared between versions.
    sizes = () if name.startswith("baseline-") else _SIZES
    note = f"\n\n{WITHOUT_RESTORE}." if usual is Workload.BACKUP_RESTORE else ""

    @main.command(name, help=f"Run the workload `{usual}` against a server.{note}")
    @_with(*_TARGET, *sizes, *_ALWAYS)
    def on_target(**given: Any) -> None:
        _measure(_plan(name, usual, preset, given), _target(given), given)

    managed = f"managed-{name.removeprefix('baseline-')}"
    takes_workload = managed == "managed-single-node"
    choice = (_WORKLOAD,) if takes_workload else ()

    @main.command(managed, help=f"Start servers and run `{name}` against them.")
    @_with(*_MANAGED, *choice, *_SIZES, *_ALWAYS)
    def on_managed(workload: str | None = None, **given: Any) -> None:
        if given["mtls"] and not given["tls"]:
            raise click.UsageError("--mtls needs --tls")
        chosen = usual if workload is None else Workload(workload)
        plan = _plan(managed, chosen, preset, given)
        is_quorum = "quorum" in managed
        stamp = f"vaylix-bench-{'quorum' if is_quorum else 'single-node'}-{time.time_ns()}"
        servers = ManagedServers(
            binary=given["server_bin"],
            directory=(given["workdir"] or Path(tempfile.gettempdir())) / stamp,
            count=3 if is_quorum else 1,
            username=given["username"],
            password=given["password"],
            wal_sync=given["wal_sync"],
            write_ack_mode=given["write_ack_mode"],
            uses_tls=given["tls"],
            verifies_clients=given["mtls"],
        )
        # The servers must end with this process.
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(_EXIT_TERMINATED))
        with _exit_on_failure(), serve(servers) as target:
            _measure(plan, target, given)


for _name, _preset in _PRESETS.items():
    _add_profile(_name, *_preset)


def _plan(profile: str, workload: Workload, preset: tuple[int, ...], given: dict[str, Any]) -> Plan:
    sizes = dict(zip(_SIZE_NAMES, preset, strict=False))
    sizes |= {name: given[name] for name in _SIZE_NAMES if given.get(name) is not None}
    depth = given.get("pipeline_depth")
    try:
        return Plan(
            profile=profile,
            workload=workload,
            pipeline_depth=DEPTHS.get(workload, 1) if depth is None else max(1, depth),
            duration_seconds=given["duration_seconds"],
            rate=given["rate"],
            is_managed=profile.startswith("managed-"),
            **sizes,
        )
    except ValueError as error:
        raise click.UsageError(str(error)) from None


def _target(given: dict[str, Any]) -> Target:
    with _exit_on_failure():
        return vaylix_target(given)


def _measure(plan: Plan, target: Target, given: dict[str, Any]) -> None:
    redis = None if given["compare"] is None else redis_target(given["compare"])
    if redis is not None and not plan.workload.is_plain:
        raise click.UsageError(f"the workload {plan.workload} cannot run against Redis")
    as_text = given["output"] == "text" or (given["output"] is None and sys.stdout.isatty())
    with _exit_on_failure():
        # First, so that a wrong address costs no run.
        other = None if redis is None else _run_plan(plan, redis)
        if other is not None and other.interrupted_after_seconds is not None:
            report, other = other, None
        else:
            report = _run_plan(plan, target)
    _print(report, other, as_text=as_text)
    if report.interrupted_after_seconds is not None:
        sys.exit(_EXIT_INTERRUPTED)
    if report.failed or (other is not None and other.failed):
        sys.exit(1)


def _print(report: Report, other: Report | None, *, as_text: bool) -> None:
    if not as_text:
        _emit(*report.as_json(other).split("\n"))
        return
    _emit(*report.as_lines())
    if other is not None:
        rate, p99 = report.ratios(other)
        _emit(*other.as_lines(), f"{rate} times its rate, {p99} times its p99 latency")


def _run_plan(plan: Plan, target: Target) -> Report:
    show = None
    if sys.stderr.isatty():

        def show(passed: float) -> None:
            filled = "#" * round(25 * passed / plan.duration_seconds)
            draw_progress(f"\r{join_lines(target.address)} [{filled:<25}] {passed:.0f} s")

    with asyncio.Runner(loop_factory=_loop_factory()) as runner:
        report = runner.run(_run_until_interrupted(plan, target, show))
    if show is not None:
        draw_progress(f"\r{'':79}\r")
    return report


def _emit(*lines: str) -> None:
    click.echo(join_lines(*lines))  # noqa: TID251 - escaped


async def _run_until_interrupted(
    plan: Plan, target: Target, show: Callable[[float], None] | None
) -> Report:
    stop = asyncio.Event()
    running = asyncio.create_task(run(plan, target, show, stop=stop))
    try:
        return await asyncio.shield(running)
    except asyncio.CancelledError:
        # This is how the runner of asyncio delivers Ctrl-C.
        stop.set()
        return await running


@contextmanager
def _exit_on_failure() -> Iterator[None]:
    """Exit with a one-line message if the run cannot take place."""
    try:
        yield
    except (OSError, ClientError, SharedServerError) as error:
        # A timeout has no text.
        say(f"cannot run: {str(error) or 'the server timed out'}")
        sys.exit(1)


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    try:
        import uvloop  # noqa: PLC0415 - optional
    except ImportError:
        return None
    return uvloop.new_event_loop
