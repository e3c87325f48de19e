// The types as a CommonJS application sees them. This file is compiled, and never run.

import { Hono } from "hono";
import { Client, type Decision } from "tollkeeper";
import { tollkeeper } from "tollkeeper/hono";

const client = new Client({ api: "shop" });
export const decision: Promise<Decision> = client.check({ key: 1 });
new Hono().use(tollkeeper({ client, attributes: (c) => ({ key: c.req.header("key") }) }));
