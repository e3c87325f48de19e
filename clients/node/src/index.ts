// The client. The middleware is in `tollkeeper/express`, `tollkeeper/fastify` and `tollkeeper/hono`.

export type { Header, Limit, Rendered, ReservationState } from "./answers";
export { type CheckOptions, Client, type Decision } from "./client";
export { type ErrorKind, TollkeeperError } from "./errors";
export type { MiddlewareOptions } from "./gate";
export type { Permit, Reservation, ReserveOptions } from "./leases";
export type { ClientOptions } from "./settings";
export type { Amounts, Attributes } from "./values";
