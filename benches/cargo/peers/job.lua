-- The work of a client library's check, for Redis. The limits are those of `CLIENT_POLICY`.
--
-- KEYS: the customer's counters, the caller's session.
-- ARGV: the check's sequence number in the session, from 0, and the Unix time in milliseconds.
-- Returns the decision, and the limit, remaining quota and reset time of the binding limit.
--
-- Most of a script's cost is in `redis.call` and in converting values, so an allowed check makes
-- three calls, with strings as arguments. Both counters share a key, a session is a bitmap instead
-- of a key for each check, the caller reads the clock, and the reply is a string, not a table.
local DENIED, CHARGED, REPEATED = 0, 1, 2
local BURST, INTERVAL_MS, DAILY_QUOTA, DAY_MS = 1200, 100, 100000, 86400000
local call, struct = redis.call, struct
local counters, session, sequence, now = KEYS[1], KEYS[2], ARGV[1], ARGV[2] + 0

local stored, full_at, used, day_ends_at = call('GET', counters), 0, 0, 0
if stored then full_at, used, day_ends_at = struct.unpack('ddd', stored) end
if full_at < now then full_at = now end
local is_new_day = now >= day_ends_at
if is_new_day then used, day_ends_at = 0, now - now % DAY_MS + DAY_MS end
local tokens, left_today = BURST - (full_at - now) / INTERVAL_MS, DAILY_QUOTA - used

local decision = CHARGED
if tokens < 1 or left_today < 1 then
  decision = call('GETBIT', session, sequence) == 1 and REPEATED or DENIED
  -- This caller's clock can be behind that of the last charge.
  if tokens < 0 then tokens = 0 end
elseif call('SETBIT', session, sequence, '1') == 1 then
  decision = REPEATED
else
  full_at, tokens, left_today = full_at + INTERVAL_MS, tokens - 1, left_today - 1
  stored = struct.pack('ddd', full_at, used + 1, day_ends_at)
  if is_new_day then
    call('SET', counters, stored, 'PXAT', day_ends_at + BURST * INTERVAL_MS)
  else
    call('SETRANGE', counters, '0', stored)
  end
end
if sequence == '0' then
  -- The session must exist to get an expiry, even if its first check is denied.
  call('APPEND', session, '')
  call('EXPIRE', session, '3600')
end

-- The binding limit has the smallest fraction left. Packing an integer rounds it down.
if left_today * BURST <= tokens * DAILY_QUOTA then
  return struct.pack('<BI4I4I4', decision, DAILY_QUOTA, left_today, day_ends_at / 1000)
end
return struct.pack('<BI4I4I4', decision, BURST, tokens, (full_at + 999) / 1000)
