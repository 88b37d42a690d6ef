"""A reload: SIGHUP and RELOAD SETTINGS read the configuration again, and apply its live settings.

A running server has one `Settings` object, and a copy for each wire protocol. Only `Reloader`
changes them, on the loop's thread.
"""

from __future__ import annotations

import asyncio
from dataclasses import fields, replace
from typing import TYPE_CHECKING, Any, Final

from vaylix_server.app.live_settings import follow_settings
from vaylix_server.app.new_password import adopt_password
from vaylix_server.app.startup_log import quota_warnings
from vaylix_server.errors import SettingsError
from vaylix_server.settings import Configuration, Settings, flag_of
from vaylix_server.settings.kinds import LIVE
from vaylix_server.system.descriptors import fit_connections, provide_descriptors

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from vaylix_server.app.server import Server

    # `read_configuration`, with all arguments but `earlier`.
    Source = Callable[..., Configuration]


_LIVE: Final = {one.name for one in fields(Settings) if LIVE.items() <= one.metadata.items()}
_PROBLEM: Final = "settings_not_loaded"


class Reloader:
    """Reloads a server that has started with `settings`, one reload at a time.

    `check` raises `ServerError` for settings that a start would refuse, and returns its warnings.
    """

    def __init__(
        self,
        server: Server,
        settings: Settings,
        source: Source | None,
        check: Callable[[Settings], list[str]],
    ) -> None:
        self._server = server
        # As they were read. The server's own differ: it respells names, and may lower a limit.
        self._in_force = settings
        self._source = source or (
            lambda earlier: Configuration(settings=earlier, sources={}, notes=())
        )
        self._check = check
        self._lock = asyncio.Lock()

    async def reload(self, actor: str) -> dict[str, str]:
        """Return the entries of the reply. After a `SettingsError`, no setting has changed."""
        services = self._server.services
        # First, so that a typing error in the settings lets no certificate expire.
        self._server.reload()
        async with self._lock:
            try:
                # A file on a network volume may hang.
                read, changes, pending, warnings = await asyncio.to_thread(self._read)
            except Exception as error:  # Also of a plugin, or of a path that the system refuses.
                services.log.error("server.reload", f"settings: not changed: {error}")  # noqa: TRY400
                # Only the log has the cause, which may quote the file.
                why = "the last reload has changed nothing; the log of the server says why"
                services.problems.report(_PROBLEM, why)
                self._audit(actor, {"result": "refused"})
                raise SettingsError(str(error)) from error
            services.problems.resolve(_PROBLEM)
            services.diagnostics.pending_restart = _names(pending)
            if changes:
                warnings += await self._apply(changes)
            entries = {
                "applied": _names(changes) or "none",
                "pending_restart": _names(pending),
                "overruled": ",".join(
                    f"{_names([name])} by {read.sources[name]}" for name in read.overruled
                ),
            }
            entries = {name: text for name, text in entries.items() if text}
            values = {name: str(value) for name, value in changes.items() if name != "password"}
            self._audit(actor, {"result": "ok"} | entries | values)
            summary = "; ".join(f"{name}: {text}" for name, text in entries.items())
            services.log.info("server.reload", f"settings, by {actor}: {summary}")
            for warning in (*read.notes, *warnings):
                services.log.warning("server.configuration", warning)
            return entries | ({"warning": "; ".join(warnings)} if warnings else {})

    def _read(self) -> tuple[Configuration, dict[str, Any], set[str], list[str]]:
        """Return the configuration, the changed live values, the other changes, and warnings."""
        old, services = self._in_force, self._server.services
        read = self._source(earlier=old)
        read.check()
        new = read.settings
        new.check_password()
        changed = {
            one.name for one in fields(new) if getattr(new, one.name) != getattr(old, one.name)
        }
        if services.engine is not None and services.engine.reloads_url:
            changed -= {"data_engine_url"} if new.data_engine_url_file else set()
        warnings = []
        if "password" in changed and new.uses_default_credentials:
            changed.remove("password")
            warnings.append("the default password replaces no other, also at a restart")
        pending = changed - _LIVE
        if new.user != old.user or old.disable_auth:
            pending |= changed & {"password"}
        if pending:
            # Only then, since it reads the keys, which may have come from a pipe.
            self._check(new)
        changes = {name: getattr(new, name) for name in sorted(changed - pending)}
        if changes:
            # The new values must also fit the old ones that wait for a restart.
            warnings += self._server.check_effect(replace(services.settings, **changes))
        return read, changes, pending, warnings

    async def _apply(self, changes: dict[str, Any]) -> list[str]:
        """Return warnings, once all of the new values hold."""
        services, warnings = self._server.services, []
        self._in_force, running = replace(self._in_force, **changes), dict(changes)
        if (wanted := changes.get("max_connections")) is not None:
            is_default = wanted == Settings.max_connections
            running["max_connections"] = limit = fit_connections(wanted) if is_default else wanted
            warnings.append(provide_descriptors(limit))
        for settings in (services.settings, *services.port_settings):
            vars(settings).update(running)
        follow_settings(services, self._server.registry)
        if "password" in changes:
            warnings.append(await adopt_password(services))
        while services.memory.count_step():  # noqa: ASYNC110 - each round does work.
            await asyncio.sleep(0)
        return [*filter(None, warnings), *quota_warnings(services)]

    def _audit(self, actor: str, details: dict[str, str]) -> None:
        if (trail := self._server.services.audit) is not None:
            trail.runtime("settings_reload", {"by": actor} | details)


def _names(field_names: Iterable[str]) -> str:
    return ",".join(sorted(flag_of(name)[2:] for name in field_names))
