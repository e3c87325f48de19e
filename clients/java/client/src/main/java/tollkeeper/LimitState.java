package tollkeeper;

import java.time.Duration;

/**
 * The state of one limit after a decision.
 *
 * @param allowed whether this limit on its own allows the request
 * @param limit the quota, or the burst of a bucket; {@link Long#MAX_VALUE} if unlimited
 * @param remaining the units that are left; {@link Long#MAX_VALUE} if unlimited
 * @param retryAfter how long until this limit allows the request; zero if allowed or unknown
 */
public record LimitState(boolean allowed, long limit, long remaining, Duration retryAfter) {}
