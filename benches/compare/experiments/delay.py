"""A proxy on loopback that delays each HTTP/1.1 request, as a distant service would.

Usage: delay.py PORT TARGET_PORT MILLISECONDS
"""

import contextlib
import os
import select
import socket
import sys
import threading
import time
from fcntl import F_SETPIPE_SZ, fcntl

CHUNK_BYTES = 1 << 20


def relay(client: socket.socket, port: int, delay: float) -> None:
    """The bytes stay in the kernel, so that the proxy takes little of the CPU."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        stack.enter_context(client)
        server = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
        pipe_out, pipe_in = os.pipe()
        for end in (pipe_out, pipe_in):
            stack.callback(os.close, end)
        with contextlib.suppress(PermissionError):
            fcntl(pipe_in, F_SETPIPE_SZ, CHUNK_BYTES)
        for side in (client, server):
            side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        last = server
        while True:
            source = select.select([client, server], [], [])[0][0]
            target = server if source is client else client
            left = os.splice(source.fileno(), pipe_in, CHUNK_BYTES)
            if left == 0:
                return
            # The client's first bytes after a response begin a request.
            if source is client and last is server:
                time.sleep(delay)
            last = source
            while left:
                left -= os.splice(pipe_out, target.fileno(), left)


def main() -> None:
    port, target, milliseconds = map(int, sys.argv[1:])
    with socket.create_server(("127.0.0.1", port), backlog=256) as listener:
        while True:
            arguments = (listener.accept()[0], target, milliseconds / 1000)
            threading.Thread(target=relay, args=arguments, daemon=True).start()


if __name__ == "__main__":
    main()
