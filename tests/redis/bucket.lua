-- A token bucket on a hash, as a team would write it. ARGV: capacity, tokens a second, cost.
-- Returns whether the call is allowed, the whole tokens left, and how many were ever taken.
local capacity, rate, cost = tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[3])
local time = redis.call('TIME')
local now = time[1] + time[2] / 1e6
local state = redis.call('HMGET', KEYS[1], 'tokens', 'at', 'taken')
local tokens, at, taken = tonumber(state[1]) or capacity, tonumber(state[2]) or now, tonumber(state[3]) or 0
tokens = math.min(capacity, tokens + math.max(0, now - at) * rate)
if tokens < cost then
  return { 0, math.floor(tokens), taken }
end
redis.call('HSET', KEYS[1], 'tokens', tokens - cost, 'at', now, 'taken', taken + cost)
redis.call('EXPIRE', KEYS[1], math.ceil(capacity / rate))
return { 1, math.floor(tokens - cost), taken + cost }
