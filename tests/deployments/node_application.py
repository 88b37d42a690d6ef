"""A replicated counter in a WSGI and in an ASGI application; each answer has the worker's id."""

import json
import os

from vaylix_node import BlockingNode, Node, NodeError

OPTIONS = json.loads(os.environ["NODE_OPTIONS"]) | {"directory_timeout_seconds": 60}


class Counter:
    value = 0

    def apply(self, _command):
        self.value += 1
        return self.value

    def snapshot(self):
        return b"%d" % self.value

    def restore(self, snapshot):
        self.value = int(snapshot)


def wsgi():
    counter = Counter()
    node = BlockingNode(counter, **OPTIONS).start()

    def application(environ, start_response):
        try:
            is_read = environ["REQUEST_METHOD"] == "GET"
            value = node.read(lambda: counter.value) if is_read else node.propose(b"")
        except NodeError as error:
            value = str(error)
        start_response("200 OK", [])
        return [json.dumps([value, os.getpid()]).encode()]

    return application


def asgi():
    counter = Counter()
    node = Node(counter, **OPTIONS)

    async def application(scope, receive, send):
        if scope["type"] == "lifespan":
            await receive()
            async with node:
                await send({"type": "lifespan.startup.complete"})
                await receive()
            await send({"type": "lifespan.shutdown.complete"})
            return
        if scope["method"] == "GET":
            await node.read_barrier()
            value = counter.value
        else:
            value = await node.propose(b"")
        await send({"type": "http.response.start", "status": 200})
        await send(
            {"type": "http.response.body", "body": json.dumps([value, os.getpid()]).encode()}
        )

    return application
