"""An HTTP listener for monitoring: `/metrics`, `/livez` and `/readyz`.

It answers one GET a connection, to anyone who reaches it, and shows no keys, values or names of
users. So it belongs on an address that only the monitoring can reach.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)

from vaylix_server.errors import StartupError
from vaylix_server.telemetry.metrics import MetricKind

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from vaylix_server.status.info import Diagnostics
    from vaylix_server.telemetry.histograms import Histogram
    from vaylix_server.telemetry.metrics import Metrics

__all__ = ["HttpListener"]

_REQUEST_BYTES_MAX: Final = 8 * 1024
_REQUEST_SECONDS_MAX: Final = 5.0
_CONNECTIONS_MAX: Final = 16
_TEXT: Final = "text/plain; charset=utf-8"


class HttpListener:
    """Serves from `start` to `stop`, on the event loop."""

    def __init__(self, diagnostics: Diagnostics) -> None:
        self._diagnostics = diagnostics
        self._registry = CollectorRegistry(auto_describe=False)
        self._registry.register(_Collector(diagnostics))
        # Memory, descriptors and processor time of the process.
        ProcessCollector(registry=self._registry)
        self._server: asyncio.Server | None = None
        self._open = 0

    @property
    def address(self) -> str:
        """Host and port."""
        assert self._server is not None, "not started"
        host, port = self._server.sockets[0].getsockname()[:2]
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    async def start(self, address: str) -> None:
        """Listen on `host:port`; raises `StartupError`."""
        host, _, port = address.rpartition(":")
        try:
            self._server = await asyncio.start_server(
                self._serve, host.strip("[]"), int(port), limit=_REQUEST_BYTES_MAX
            )
        except (OSError, UnicodeError) as error:
            raise StartupError(
                "SRV-001",
                "Listener Bind Failure",
                f"failed to bind the HTTP listener: {error}",
                f"check --http-bind {address}, which is host:port",
            ) from error

    async def stop(self) -> None:
        """Accept nothing more; a request under way is answered."""
        if self._server is not None:
            self._server.close()
            await self._server.wait_closed()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._open += 1
        try:
            if self._open <= _CONNECTIONS_MAX:
                async with asyncio.timeout(_REQUEST_SECONDS_MAX):
                    head = await reader.readuntil(b"\r\n\r\n")
                    writer.write(self._answer(head.decode("latin-1")))
                    await writer.drain()
        except (TimeoutError, OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError):
            # The client is too slow, has left, or speaks another protocol.
            pass
        finally:
            self._open -= 1
            writer.close()

    def _answer(self, head: str) -> bytes:
        line, _, rest = head.partition("\r\n")
        method, _, target = line.partition(" ")
        path = target.partition(" ")[0].partition("?")[0]
        if method != "GET":
            return _response("405 Method Not Allowed", _TEXT, b"only GET\n")
        if path == "/metrics":
            fields = (field.partition(":") for field in rest.split("\r\n"))
            headers = {name.strip().lower(): value.strip() for name, _, value in fields}
            encode, kind = choose_encoder(headers.get("accept", ""))
            return _response("200 OK", kind, encode(self._registry))
        if path == "/livez":
            return _response("200 OK", _TEXT, b"ok\n")
        if path == "/readyz":
            health = dict(self._diagnostics.health(extensions=()).pairs)
            status = "200 OK" if self._diagnostics.is_ready else "503 Service Unavailable"
            text = b"%s: %s\n" % (health[b"status"], health[b"reason"])
            return _response(status, _TEXT, text)
        return _response("404 Not Found", _TEXT, b"there are /metrics, /livez and /readyz\n")


def _response(status: str, kind: str, body: bytes) -> bytes:
    head = (
        f"HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Length: {len(body)}\r\n"
        f"Connection: close\r\n\r\n"
    )
    return head.encode() + body


class _Collector:
    """Turns the numbers of the server into what prometheus-client writes."""

    def __init__(self, diagnostics: Diagnostics) -> None:
        self._diagnostics = diagnostics

    def collect(self) -> Iterator[Metric]:
        yield GaugeMetricFamily(
            "vaylix_server_ready",
            "1 while the server can serve clients, as reported by /readyz.",
            value=self._diagnostics.is_ready,
        )
        lags = GaugeMetricFamily(
            "vaylix_replication_lag_entries",
            "Log entries that a follower has not confirmed yet, as reported by the leader.",
            labels=["follower"],
        )
        for follower, lag in self._diagnostics.follower_lags().items():
            lags.add_metric([follower], lag)
        yield lags
        yield from self._measurements(self._diagnostics.measured())

    def _measurements(self, metrics: Metrics) -> Iterator[Metric]:
        for spec, value in metrics.values(every=True):
            name = spec.name.replace(".", "_")
            if spec.kind is MetricKind.COUNTER:
                yield CounterMetricFamily(name, spec.help, value=value)
            else:
                yield GaugeMetricFamily(name, spec.help, value=value)
        histograms = metrics.histograms
        if histograms is None:
            return
        requests = HistogramMetricFamily(
            "vaylix_server_request_duration_seconds",
            "Time from a request to its reply, by command.",
            labels=["command"],
        )
        for command, histogram in histograms.requests.items():
            requests.add_metric([command], list(_buckets(histogram)), histogram.total)
        yield requests
        for name, text, histogram in (
            (
                "vaylix_persistence_sync_duration_seconds",
                "Time to make a batch durable.",
                histograms.syncs,
            ),
            (
                "vaylix_persistence_batch_commands",
                "Commands per batch.",
                histograms.batch_commands,
            ),
            (
                "vaylix_server_loop_delay_seconds",
                "Delay of scheduled callbacks on the event loop.",
                histograms.loop_delays,
            ),
        ):
            buckets = list(_buckets(histogram))
            yield HistogramMetricFamily(name, text, buckets=buckets, sum_value=histogram.total)


def _buckets(histogram: Histogram) -> Iterable[tuple[str, int]]:
    count = 0
    for bound, counted in zip((*histogram.bounds, "+Inf"), histogram.counts, strict=True):
        count += counted
        yield str(bound), count
