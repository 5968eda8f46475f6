"""A gRPC client that writes HTTP/2 frames itself (RFC 9113), so that it can do what a real client would refuse to."""

import asyncio
import contextlib
import ssl
import struct
import tempfile
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

from kubefort.pki.identity import Identity

DATA, HEADERS, RESET, SETTINGS, PING, GO_AWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM = ACK = 1
END_HEADERS, INITIAL_WINDOW, FRAME_BYTES = 4, 4, 16_384


def tls(who: Identity | None = None) -> ssl.SSLContext:
    """Return a context that trusts any server, and presents the certificate of `who`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    if who is not None:
        with tempfile.NamedTemporaryFile("w") as file:
            file.write(who.key + who.certificate)
            file.flush()
            context.load_cert_chain(file.name)
    return context


def framed(message: bytes, *, claimed: int = 0, compressed: bool = False) -> bytes:
    """Return a message with gRPC's prefix. `claimed` is a false length."""
    return struct.pack(">?I", compressed, claimed or len(message)) + message


def _string(text: str) -> bytes:
    """Encode a string literal without Huffman coding (RFC 7541, sections 5.1 and 5.2)."""
    if len(text) < 127:
        return bytes([len(text)]) + text.encode()
    length, rest = [127], len(text) - 127
    while rest >= 128:
        length.append(rest % 128 + 128)
        rest //= 128
    return bytes([*length, rest]) + text.encode()


@dataclass
class Stream:
    """One call. `received` is the size of the response messages; `ended` is set by trailers or a reset."""

    id: int
    credit: int = 0
    received: int = 0
    ended: bool = False


@dataclass
class Client:
    """One connection. It never opens its own window, so it stops reading after 64 KiB of responses."""

    writer: asyncio.StreamWriter
    streams: dict[int, Stream] = field(default_factory=dict)
    closed: bool = False
    sent: int = 0
    _credit: int = 65_535
    _initial: int = 65_535
    _changed: asyncio.Event = field(default_factory=asyncio.Event)

    def frame(self, kind: int, flags: int, stream: int, payload: bytes = b"") -> None:
        if self.closed or self.writer.is_closing():
            raise ConnectionResetError
        self.writer.write(len(payload).to_bytes(3) + struct.pack(">BBI", kind, flags, stream) + payload)

    def open(self, method: str, metadata: dict[str, str] | None = None) -> Stream:
        """Start a call such as "FleetService/Connect", whatever the server's limit on streams."""
        stream = Stream(2 * len(self.streams) + 1)
        self.streams[stream.id] = stream
        headers = {":method": "POST", ":scheme": "https", ":path": f"/kubefort.v1.{method}"}
        headers[":authority"] = "x"  # glossary: allow
        headers |= {"content-type": "application/grpc", "te": "trailers", **(metadata or {})}
        block = b"".join(b"\0" + _string(name) + _string(value) for name, value in headers.items())
        self.frame(HEADERS, END_HEADERS, stream.id, block)
        return stream

    def reset(self, stream: Stream) -> None:
        self.frame(RESET, 0, stream.id, struct.pack(">I", 8))

    async def send(self, stream: Stream, data: bytes, *, wait: bool = True) -> None:
        """Send as fast as flow control allows, until the call ends. Without `wait`, send only what it allows now."""
        rest = memoryview(data)
        while rest and not stream.ended:
            size = min(len(rest), FRAME_BYTES, self._credit, self._initial + stream.credit)
            if size > 0:
                self.frame(DATA, 0, stream.id, bytes(rest[:size]))
                rest = rest[size:]
                self._credit -= size
                stream.credit -= size
                self.sent += size
                await self.writer.drain()
            elif wait:
                await self._change()
            else:
                return

    async def call(self, method: str, message: bytes, metadata: dict[str, str] | None = None) -> bool:
        """Make a call with one framed message, and return whether the server sent a response instead of an error."""
        stream = self.open(method, metadata)
        await self.send(stream, message)
        if not stream.ended:
            self.frame(DATA, END_STREAM, stream.id)
        await self.answer(stream)
        return stream.received > 0

    async def answer(self, stream: Stream) -> None:
        """Wait for the first response of a call, or for its end."""
        while not (stream.ended or stream.received):
            await self._change()

    async def until_closed(self) -> None:
        with contextlib.suppress(ConnectionResetError):
            while True:
                await self._change()

    async def _change(self) -> None:
        if self.closed:
            raise ConnectionResetError
        self._changed.clear()
        await self._changed.wait()

    async def receive(self, reader: asyncio.StreamReader) -> None:
        try:
            with contextlib.suppress(OSError, EOFError):
                while True:
                    head = await reader.readexactly(9)
                    kind, flags, id = struct.unpack(">BBI", head[3:])
                    self._handle(kind, flags, self.streams.get(id), await reader.readexactly(int.from_bytes(head[:3])))
                    self._changed.set()
        finally:
            self.closed = True
            self._changed.set()

    def _handle(self, kind: int, flags: int, stream: Stream | None, payload: bytes) -> None:
        if kind in (SETTINGS, PING) and not flags & ACK:
            if kind == SETTINGS:
                self._initial = dict(struct.iter_unpack(">HI", payload)).get(INITIAL_WINDOW, self._initial)
            self.frame(kind, ACK, 0, payload if kind == PING else b"")
        elif kind == WINDOW_UPDATE and stream is None:
            self._credit += int.from_bytes(payload)
        elif stream is None:
            return
        elif kind == WINDOW_UPDATE:
            stream.credit += int.from_bytes(payload)
        elif kind == DATA:
            stream.received += len(payload)
        elif kind == RESET or (kind == HEADERS and flags & END_STREAM):
            stream.ended = True


@contextlib.asynccontextmanager
async def connect(host: str, port: int, source: str, context: ssl.SSLContext) -> AsyncIterator[Client]:
    """Connect from the local address `source`."""
    reader, writer = await asyncio.open_connection(host, port, ssl=context, local_addr=(source, 0))
    client = Client(writer)
    receiving = asyncio.create_task(client.receive(reader))
    try:
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        client.frame(SETTINGS, 0, 0)
        yield client
    finally:
        receiving.cancel()
        writer.transport.abort()
