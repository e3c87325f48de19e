// The Tollkeeper client. For middleware, import `tollkeeper/express`, `tollkeeper/fastify`,
// `tollkeeper/hono`, `tollkeeper/fetch` or `tollkeeper/websocket`.

export type { AdjustOptions } from "./adjustments";
export type { Header, Limit, OwnLimit, Rendered, ReservationState, Usage } from "./answers";
export { type CheckOptions, Client } from "./client";
export { type Decision, decisionOf } from "./decision";
export { type ErrorKind, TollkeeperError } from "./errors";
export type { MiddlewareOptions } from "./gate";
export type { Permit, Reservation, ReserveOptions } from "./leases";
export type { ClientOptions } from "./settings";
export type { Amounts, Attributes } from "./values";
