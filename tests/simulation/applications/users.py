from dataclasses import dataclass, field
from enum import IntEnum

import vaylix_client
from simulation.applications.base import Application
from simulation.invariants import login_is_refused
from simulation.node import RefusedError
from simulation.rules import expect, require
from simulation.workload import Host
from simulation.world.loop import unix_time
from simulation.world.network import network
from vaylix_client.errors import AuthenticationError, PermissionDeniedError


class _Stage(IntEnum):
    ABSENT, CREATED, GRANTED, ALTERED, REVOKED, DROPPED = range(6)


_COMMANDS = {
    _Stage.CREATED: "create user {} password first-password-1",
    _Stage.GRANTED: "grant role admin to {}",
    _Stage.ALTERED: "alter user {} password second-password-2",
    _Stage.REVOKED: "revoke role admin from {}",
    _Stage.DROPPED: "drop user {}",
}
_WITH_ROLE = (_Stage.GRANTED, _Stage.ALTERED)
_PERMISSION_DENIED = "SRV-017"
# Workers of an application that start together; more than the limit of failed logins.
_WORKERS = 6


@dataclass
class _User:
    name: str
    host: Host
    # After a command with an unknown outcome there are two, and the user stays there.
    stages: set = field(default_factory=lambda: {_Stage.ABSENT})
    client: vaylix_client.Client | None = None

    @property
    def login(self):
        is_altered = max(self.stages) >= _Stage.ALTERED
        return self.name, "second-password-2" if is_altered else "first-password-1"


class Users(Application):
    """Takes users from their creation to their removal. Each acknowledged change holds at once."""

    pause_seconds = 2.5

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._users, self._user_of_host = [], {}

    async def step(self, host):
        user = self._user_of_host.get(host.name)
        if user is None or len(user.stages) > 1 or _Stage.DROPPED in user.stages:
            name = f"user{next(self.workload.numbers)}"
            self._users.append(user := _User(name, host))
            self._user_of_host[host.name] = user
        stage = await self._advance(user)
        if stage == _Stage.REVOKED and user.client is not None:
            await self._cannot_write(user)
        elif stage < _Stage.REVOKED:
            for _ in range(self.draw.choice((1, 1, _WORKERS))):
                await self._log_in(user)

    async def verify(self, _host):
        for node in self.site.running:
            if node.paused_in:
                continue
            listed = await node.ask("show users")
            for user in self._users:
                found = user.name in listed, "admin" in listed.get(user.name, "")
                possible = [
                    (_Stage.ABSENT < each < _Stage.DROPPED, each in _WITH_ROLE)
                    for each in user.stages
                ]
                expect(found in possible, "a user is as acknowledged", node, user.name, user.stages)
            for user in self._users[-4:]:
                if len(user.stages) == 1:
                    await user.host.process.run(self._verify_access(node, user))

    async def _verify_access(self, node, user):
        (stage,) = user.stages
        if stage >= _Stage.ALTERED:
            await login_is_refused(node, (user.name, "first-password-1"))
        if stage == _Stage.DROPPED:
            await login_is_refused(node, user.login)
        elif stage != _Stage.ABSENT:
            try:
                await node.ask("read probe", user.login)
            except RefusedError as error:
                if error.code != _PERMISSION_DENIED:
                    raise
                require(stage not in _WITH_ROLE, "a grant permits a read", node, user.name)
            else:
                require(stage in _WITH_ROLE, "a read needs a grant", node, user.name)

    async def _advance(self, user):
        (before,) = user.stages
        stage = _Stage(before + 1)
        user.stages.add(stage)
        node = self.draw.choice([*self.site.nodes.values(), *[self.site.leader] * 5])
        try:
            await node.ask(_COMMANDS[stage].format(user.name))
        except RefusedError as error:
            if not error.may_be_applied:
                user.stages.remove(stage)
            raise
        user.stages.remove(before)
        return stage

    async def _log_in(self, user):
        leader, began = self.site.leader, unix_time()
        before = await self._leadership(leader)
        if user.client is not None:
            await user.client.close()
        try:
            user.client = await vaylix_client.connect(user.host.url(user.login))
        except AuthenticationError as error:
            has_led = before is not None and before == await self._leadership(leader)
            was_reachable = not network.is_cut(user.host.process.host, leader.host)
            # A balancer may choose the same outdated node for each try.
            has_choice = len(user.host.servers) > 1 or self.site.is_standalone
            if has_led and was_reachable and has_choice and not self.site.had_outage(began):
                require(False, "a right password logs in", user.name, user.host.name, error)
            raise

    async def _leadership(self, node):
        """Return the term in which the node leads with a majority, or None."""
        try:
            await node.ask("read probe")
            health = await node.ask("health")
        except RefusedError:
            return None
        return (
            health.get("current_term", "") if health["role"] in {"leader", "standalone"} else None
        )

    async def _cannot_write(self, user):
        async with user.client as client:
            try:
                await client.set(self.prefix + "forbidden", user.name)
            except PermissionDeniedError:
                return
        require(False, "a revocation applies to open connections", user.name)
