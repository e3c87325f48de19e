"""One socket, which many requests share. It never sends a request again."""

from __future__ import annotations

import asyncio
import itertools
import ssl
from typing import TypeVar

from .answers import BadAnswer, Reader, Refused
from .requests import ANSWER, ERROR, GOAWAY, HEADER, Request, RequestId, hello

ANSWER_BYTES_MAX = 262_144

T = TypeVar("T")


def certificates(directory: str) -> ssl.SSLContext:
    """The settings for TLS, from a directory that `tollkeeper cert client` made."""
    context = ssl.create_default_context(cafile=f"{directory}/ca.crt")
    context.load_cert_chain(f"{directory}/tls.crt", f"{directory}/tls.key")
    return context


class Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.takes_requests = True
        self._writer = writer
        self._call_ids = itertools.count(1)
        self._waiting: dict[int, asyncio.Future[bytes]] = {}
        self._reading = asyncio.create_task(self._read(reader))

    @staticmethod
    async def open(address: tuple[str, int], tls: ssl.SSLContext | None, token: str | None) -> Connection:
        connection = Connection(*await asyncio.open_connection(*address, ssl=tls))
        try:
            await connection.call(hello("tollkeeper-python", token))
        except BaseException:
            connection.close()
            raise
        return connection

    async def call(self, request: Request[T], once: RequestId | None = None, deadline: float | None = None) -> T:
        if not self.takes_requests:
            raise ConnectionError("the connection is closed")
        call_id = next(self._call_ids)
        self._writer.write(request.frame(call_id, once, deadline))
        answer = self._waiting[call_id] = asyncio.get_running_loop().create_future()
        try:
            return request.answer(await answer)
        finally:
            del self._waiting[call_id]

    def close(self, why: str = "the client closed it") -> None:
        self.takes_requests = False
        self._reading.cancel()
        self._writer.transport.abort()
        for answer in self._waiting.values():
            if not answer.done():
                answer.set_exception(ConnectionError(f"the connection ended: {why}"))

    async def _read(self, reader: asyncio.StreamReader) -> None:
        try:
            while True:
                frame = await reader.readexactly(HEADER.size)
                length, op, _, call_id = HEADER.unpack(frame)
                if not HEADER.size <= length <= ANSWER_BYTES_MAX:
                    raise BadAnswer(f"an answer has {length} bytes")
                frame += await reader.readexactly(length - HEADER.size)
                if op == GOAWAY | ANSWER:
                    self.takes_requests = False
                elif op == ERROR and call_id == 0:
                    raise Refused(Reader(frame[HEADER.size :], 0))
                elif (answer := self._waiting.get(call_id)) and not answer.done():
                    answer.set_result(frame)
        except EOFError:
            self.close("the server closed it")
        except (OSError, Refused) as error:
            self.close(str(error))
