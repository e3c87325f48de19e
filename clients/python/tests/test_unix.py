"""Servers at Unix sockets."""

import asyncio
import ssl
import tempfile
import unittest

from tollkeeper import ASGIMiddleware, AsyncClient, Client
from tollkeeper.addresses import parse_address
from tollkeeper.connection import Connection
from tollkeeper.requests import CHECK, HELLO

from .mock import PATIENCE, Mock
from .test_vectors import IMAGE


class Unix(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        asyncio.get_running_loop().set_debug(False)
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.path, self.mock = f"{directory.name}/a.sock", Mock()

    def test_addresses(self):
        for server, address in {"unix:/a b:1": "/a b:1", "unix:///a": "/a", "unix:7440": ("unix", 7440)}.items():
            self.assertEqual(parse_address(server), address)
        for path in ["", "/", "a.sock", "//a/b", "//a:1", "/a\0", "/" + "é" * 54]:
            self.assertRaises(ValueError, parse_address, f"unix:{path}")
        ASGIMiddleware(None, "media", servers=[f"unix:{self.path}"])

    async def test_a_socket_takes_a_token_without_tls_and_may_be_made_again(self):
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        client = AsyncClient(f"unix:{self.path}.gone, unix://{self.path}", timeout=PATIENCE, tls=tls, token="secret")
        self.addAsyncCleanup(client.close)
        for _ in range(2):
            server = await asyncio.start_unix_server(self.mock.serve, self.path)
            self.assertTrue(await client.check("media", IMAGE))
            server.close()
            self.mock.writers.pop().close()
        self.assertEqual([hello[-6:] for hello in self.mock.seen[HELLO]], [b"secret"] * 2)

    async def test_the_blocking_client_goes_from_a_missing_socket_to_tcp(self):
        await self.mock.start(self)
        with Client(f"unix:{self.path},{self.mock.address}", timeout=PATIENCE) as client:
            await asyncio.to_thread(client.check, "media", IMAGE)
        self.assertEqual(self.mock.count(CHECK), 1)

    async def test_a_missing_socket_is_named(self):
        with self.assertRaises(OSError) as raised:
            await Connection.open(self.path, None, None)
        self.assertIn(self.path, str(raised.exception))
