// An application's view of the types. This file is compiled, and never run.

import { createServer } from "node:http";

import express from "express";
import fastify from "fastify";
import { Hono } from "hono";
import { Client } from "tollkeeper";
import { tollkeeper as forExpress } from "tollkeeper/express";
import { tollkeeper as forFastify } from "tollkeeper/fastify";
import { tollkeeper as forHono } from "tollkeeper/hono";
import { tollkeeper as forWebSockets } from "tollkeeper/websocket";
import { WebSocketServer } from "ws";

const client = new Client({ api: "shop", token: process.env.TOKEN });
express().use(forExpress({ api: "shop", attributes: (req) => ({ key: req.query.key }) }));
express().use(forExpress({ client, costs: async (req) => ({ bytes: req.path.length }) }));
fastify().register(forFastify, { api: "shop", attributes: (req) => ({ key: req.headers.key }) });
new Hono().use(forHono({ client, attributes: (c) => ({ key: c.req.header("key") }) }));

type Env = { Variables: { user: string } };
new Hono<Env>().use(forHono<Env>({ client, attributes: (c) => ({ user: c.get("user") }) }));

const wss = new WebSocketServer({ noServer: true });
const limit = forWebSockets({ client, attributes: (req) => ({ key: req.headers.key }) });
createServer().on(
  "upgrade",
  limit((request, socket, head) => wss.handleUpgrade(request, socket, head, (ws) => ws.close())),
);
await limit.close();

// @ts-expect-error The API is required.
forExpress({});
// @ts-expect-error A cost is a number.
await client.check({}, { costs: { tokens: "5" } });
