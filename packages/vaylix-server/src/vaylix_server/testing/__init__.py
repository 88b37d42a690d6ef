"""Servers inside of tests: in the same process, or as a real process that can be killed."""

from vaylix_server.testing._audit_sink_kit import AUDIT_SINK_CHECKS
from vaylix_server.testing._authenticator_kit import AUTHENTICATOR_CHECKS, AuthenticatorUnderTest
from vaylix_server.testing._backup_store_kit import BACKUP_STORE_CHECKS
from vaylix_server.testing._cluster import ClusterProcesses
from vaylix_server.testing._codec_kit import CODEC_CHECKS, CodecUnderTest
from vaylix_server.testing._engine_kit import ENGINE_CHECKS, EngineUnderTest
from vaylix_server.testing._memory import MemoryServer, WireClient, serve_in_memory
from vaylix_server.testing._memory_engine import MemoryEngine
from vaylix_server.testing._ports import free_ports
from vaylix_server.testing._process import ServerProcess, SocketClient

__all__ = [
    "AUDIT_SINK_CHECKS",
    "AUTHENTICATOR_CHECKS",
    "BACKUP_STORE_CHECKS",
    "CODEC_CHECKS",
    "ENGINE_CHECKS",
    "AuthenticatorUnderTest",
    "ClusterProcesses",
    "CodecUnderTest",
    "EngineUnderTest",
    "MemoryEngine",
    "MemoryServer",
    "ServerProcess",
    "SocketClient",
    "WireClient",
    "free_ports",
    "serve_in_memory",
]
