"""The tools of the `vaylix` command. Those for data are thin: vaylix_storage does the work."""

from vaylix_server.cli.tools._common import OutputError
from vaylix_server.cli.tools.audit import audit
from vaylix_server.cli.tools.backup import backup
from vaylix_server.cli.tools.cluster import cluster
from vaylix_server.cli.tools.completion import completion
from vaylix_server.cli.tools.config import config
from vaylix_server.cli.tools.engine import engine
from vaylix_server.cli.tools.keys import keys
from vaylix_server.cli.tools.pitr import pitr
from vaylix_server.cli.tools.plugins import plugins
from vaylix_server.cli.tools.storage import storage

__all__ = ["TOOLS", "OutputError"]

TOOLS = (audit, backup, cluster, completion, config, engine, keys, pitr, plugins, storage)
