"""Replies that are written to a socket directly."""

import asyncio
import socket

import uvloop

from vaylix_server.connections.socket_writer import SocketWriter


def test_what_a_socket_takes_only_in_part_arrives_whole_and_in_order():
    async def send_and_receive(chunks):
        loop, received, held_bytes = asyncio.get_running_loop(), bytearray(), set()
        with socket.create_server(("127.0.0.1", 0)) as listener:
            transport, _ = await loop.create_connection(asyncio.Protocol, *listener.getsockname())
            transport.get_extra_info("socket").setsockopt(
                socket.SOL_SOCKET, socket.SO_SNDBUF, 65536
            )
            sender = SocketWriter(transport)
            with listener.accept()[0] as reader:
                reader.settimeout(0)
                for number, chunk in enumerate(chunks):
                    # Every third in parts; a large one in more than a system call takes.
                    starts = range(0, len(chunk), 7 if len(chunk) < 100 else 25_000)
                    parts = [memoryview(chunk)[start : start + starts.step] for start in starts]
                    sender.send(chunk if number % 3 else [b"", *parts])
                    held_bytes.add(transport.get_write_buffer_size())
                    # The socket is writable again while the transport still holds earlier bytes.
                    received += await loop.sock_recv(reader, 200_000)
                transport.close()
                while data := await loop.sock_recv(reader, 200_000):
                    received += data
        assert min(held_bytes) == 0 < max(held_bytes)
        return received

    chunks = [bytes([number]) * (10 if number % 50 else 2_000_000) for number in range(1, 200)]
    assert uvloop.run(send_and_receive(chunks)) == b"".join(chunks)
