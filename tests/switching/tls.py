"""Certificates, and a proxy that terminates TLS."""

import asyncio
import ssl
from concurrent.futures import Future
from contextlib import closing, suppress
from threading import Thread

from members import Lab, run
from support.ports import free_port


class Authority:
    """A CA with one certificate, for servers and clients."""

    def __init__(self, lab: Lab, address: str = "127.0.0.1") -> None:
        self.ca, ca_key, self.certificate, self.key = map(lab.path, ["ca.crt", "ca.key", "peer.crt", "peer.key"])
        create = ["openssl", "req", "-x509", "-nodes", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
        run(*create, "-subj", f"/CN={self.ca.stem}", "-out", self.ca, "-keyout", ca_key)
        for extension in f"subjectAltName=IP:{address}", "basicConstraints=CA:FALSE", "extendedKeyUsage=serverAuth,clientAuth":
            create += ["-addext", extension]
        run(*create, "-subj", "/CN=peer", "-out", self.certificate, "-keyout", self.key, "-CA", self.ca, "-CAkey", ca_key)
        self.trust_flags = [f"--peer-trusted-ca-file={self.ca}"]
        self.certificate_flags = [f"--peer-cert-file={self.certificate}", f"--peer-key-file={self.key}"]


class Proxy:
    """Forwards a local port to another, and records what it forwards. Without an authority, it has no TLS."""

    def __init__(self, target_port: int, authority: Authority | None) -> None:
        self.port, self.target_port = free_port(), target_port
        self.forwarded = bytearray()
        self.start(authority)

    def start(self, authority: Authority | None) -> None:
        context = None
        if authority:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(authority.certificate, authority.key)
        self.listening: Future[None] = Future()
        self.stopped: Future[None] = Future()
        self.thread = Thread(target=lambda: asyncio.run(self.serve(context)), daemon=True)
        self.thread.start()
        self.listening.result(10)

    def close(self) -> None:
        self.stopped.set_result(None)
        self.thread.join()

    def restart(self, authority: Authority | None) -> None:
        self.close()
        self.start(authority)

    async def serve(self, context: ssl.SSLContext | None) -> None:
        with closing(await asyncio.start_server(self.accept, "127.0.0.1", self.port, ssl=context)):
            self.listening.set_result(None)
            await asyncio.wrap_future(self.stopped)

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, asyncio.CancelledError):
            target_reader, target_writer = await asyncio.open_connection("127.0.0.1", self.target_port)
            await asyncio.gather(self.forward(reader, target_writer), self.forward(target_reader, writer))
        writer.transport.abort()

    async def forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError), closing(writer):
            while data := await reader.read(65536):
                self.forwarded += data
                writer.write(data)
                await writer.drain()
