-- A Tollkeeper client for nginx cosockets and HAProxy's core.tcp. Implements protocol version 1 (protocol/SPEC.md).
--
--   local tollkeeper = require "tollkeeper"
--   local client = tollkeeper.new { host = "127.0.0.1", port = 7440, socket = ngx.socket.tcp }
--   local answer = client:check("media", { method = "POST", path = "/v1/images", team = "t1" })
--   -- answer.allowed, answer.status, answer.headers { {name, value}, ... }, answer.body, answer.content_type
--   -- answer.from_memory: a cluster node allowed the request from its quota share, before replication
--   -- answer.is_local: a node decided by local fallback, because an exact decision was unavailable
--
--   -- If answer.report is set, a limit depends on the response. Once the status is known:
--   client:report("media", { method = "POST", path = "/v1/images", team = "t1", status = 401 })
--   -- If answer.permit is set, a concurrency limit applies. Once the request has finished:
--   client:release(answer.permit)
--
-- In nginx, call these three functions instead. They check, report and release once per request, whatever internal
-- redirects the request takes (see examples/gateways/nginx-lua):
--
--   tollkeeper.nginx.check(client, "media", attributes)   in the access phase
--   tollkeeper.nginx.set_headers()                        in the header filter phase
--   tollkeeper.nginx.finish()                             in the log phase
--
-- The optional third argument of `client:check` and `client:report` is the cost: a number for the `requests` meter, or
-- a table of units by meter, such as { tokens = 120 }. Meters that the policy does not define are ignored.
--
-- Waiting: in nginx and HAProxy, `check` waits if a limit has a `delay`, and returns when the request may start or is
-- denied. The wait does not count against `timeout`. A check that waits for a permit keeps its connection, and never
-- fails open: without a decision it is denied, and `answer.failed` holds the reason. nginx ends the wait of a caller
-- who disconnects only with `lua_check_client_abort on`. If HAProxy aborts an action during a delay, a task releases
-- the permit after the delay. Other Lua hosts cannot wait, and get an immediate denial.
--
-- Errors: `check` always returns an answer. If no node is reachable, the client fails open or closed according to the
-- policy's `when_unavailable`, and `answer.failed` holds the reason. A request that lacks an attribute required by a
-- limit is denied, and `answer.failed` names the attribute. The client learns `when_unavailable` from the API's handle,
-- and uses the `fail_open` option until then. Call `client:warm(api)` when a worker or thread starts, to fetch the
-- handle early; the result says whether that succeeded.
--
-- Setup errors: an unknown API, a rejected token, a missing permission or a server certificate that fails verification
-- is treated as an outage by default. With `fail_on_setup_error`, the request is denied with status 500 instead.
--
-- `report` and `release` return whether they succeeded, and an error message on failure.
--
-- Failover: with several nodes, the client uses one node until it fails, and then tries each other node once. Checks
-- and reports then carry idempotency keys (request ids), so the Raft log counts each only once. A decision from a quota
-- share may count twice if its response is lost. If no node can make an exact decision, the client requests local
-- fallback from the first node that reported this. Subsequent requests go directly to that node, and one check per
-- second tries another node first.
--
-- Leader affinity: while decisions go through the Raft log, the client switches to the leader (see
-- clients/BEHAVIOUR.md), unless the current node has much lower latency or is a Unix socket. Leader discovery runs in
-- an nginx timer or an HAProxy task, and probes the nodes one at a time with the configured `timeout`. Other Lua hosts
-- have no leader affinity. Concurrent calls use separate connections and are unordered, so none waits after a switch.
--
-- Long values: the protocol limits values to 1,024 bytes. A longer value, such as a token, is sent as its prefix, a
-- checksum of the whole value, and its suffix, so the value still gets its own counter. That counter differs from the
-- one that the same value gets over HTTP, and a rule that names the whole value does not match. The query is stripped
-- from paths. If a normalized path is still too long, checksums replace its longest segments, and then its tail.
--
-- Options and their defaults:
--   host         "127.0.0.1", or "unix:/PATH" for a Unix socket, in which case `port` is ignored
--   port         7440
--   nodes        none   replaces `host` and `port`: { { host = "10.0.0.1", port = 7440 }, ... }. A host without a
--                       port may also be a socket in HAProxy's syntax, such as "unix@a.sock". Set `tls = false` on
--                       a node to disable TLS for that node. Tollkeeper's own Unix sockets do not support TLS
--   tls          none   true, or a table:
--     name         the node's host: the name to verify in the server's certificate
--     verify       true. nginx verifies against `lua_ssl_trusted_certificate`. HAProxy's sockets cannot
--                  verify and require false; see examples/gateways/haproxy for a safer alternative
--     certificate  none: the client certificate, from ngx.ssl.parse_pem_cert
--     key          none: the client's private key, from ngx.ssl.parse_pem_priv_key
--     directory    none: a directory with tls.crt and tls.key, instead of `certificate` and `key`. The files are
--                  reloaded for each new connection, so nginx workers need read access. If reloading fails, the
--                  previous certificate and key stay in use
--   socket       none: a function that creates a socket
--   timeout      50     connect and response timeout per node, in ms
--   seconds      false  whether the socket takes timeouts in seconds, as HAProxy's sockets do
--   idle         60000  how long to keep an idle connection, in ms
--   connections  64     maximum number of idle connections
--   token        none   a token from `tollkeeper principal add`, if the server requires one
--   token_file   none   a file that contains the token, reloaded like `directory`
--   fail_open    true   whether to allow requests during an outage, until the API's handle has been fetched
--   fail_on_setup_error false  whether to respond with 500 if no node decides and a node rejects the client's setup
--   prefer_leader true  whether to switch to the leader
--
-- The 64-bit `layout` and `call id` fields are kept as byte strings and never used in arithmetic, so the client works
-- with Lua 5.1.

local tollkeeper = {}
local Client = {}
Client.__index = Client

local byte, char, floor = string.byte, string.char, math.floor

local HELLO, PREPARE, CHECK, REPORT, ERROR = 0x0001, 0x0004, 0x0010, 0x001A, 0xFFFF
local PING, RELEASE = 0x0002, 0x0020
local SESSION, REQUEST_ID, MAY_FORGET_ID, UNKNOWN_SESSION = 0x0028, 0x0008, 0x1000, 0x0111
local NO_FORWARD, NOT_LEADER = 0x0080, 0x0207
local ANSWER, RENDERED, DEADLINE, LONG_VALUES = 0x8000, 0x0002, 0x0004, 0x4000
local LAST_TRY, RETRIES = 0x8000, 0x8000
local WAIT, PERMIT_WAITS, CAN_WAIT, RESUMED, WAITING = 0x0029, 0x1000, 0x2000, 0x0800, 0x2000
local RETRY_AFTER, TICKET_BYTES = 1, 8
local UNKNOWN_HANDLE, STALE_HANDLE, BAD_ATTRIBUTE, TABLE_FULL = 0x010A, 0x010B, 0x010C, 0x0203
local TOO_LARGE, UNKNOWN_OUTCOME = 0x0105, 0x0110
-- DEADLINE_EXCEEDED, OVERLOADED, SHUTTING_DOWN and NO_QUORUM: nothing was charged, so a retry on another node is safe.
local TRY_ANOTHER = { [0x010F] = true, [0x0204] = true, [0x0205] = true, [0x0206] = true }
-- OVERLOADED, NO_QUORUM and UNKNOWN_OUTCOME: the node cannot get a decision from the Raft log.
local CANNOT_DECIDE = { [0x0204] = true, [0x0206] = true, [UNKNOWN_OUTCOME] = true }
-- UNSUPPORTED_VERSION, UNKNOWN_API, UNKNOWN_CLASS, UNAUTHENTICATED and FORBIDDEN: waiting cannot fix these errors.
local SETUP_ERRORS = { [0x0102] = true, [0x0108] = true, [0x0109] = true, [0x0201] = true, [0x0202] = true }
local UNMATCHED, FAILED_OPEN, PERMIT = 0x0100, 0x0200, 0x0800
local MEMORY_POSITION, LOCAL_POSITION = 4294967295, 4294967294
local ANSWER_BYTES_MAX = 262144
local AT_SIGN = byte("@")
local VALUE_BYTES_MAX, PART_BYTES_MAX = 1024, 8192
-- Bytes kept from each end of an oversized value.
local END_BYTES = 496
-- Maximum segment lengths for shortening an oversized path, tried in order until the path fits.
local SEGMENT_BYTES_MAX = { VALUE_BYTES_MAX, 512, 128, 32 }
-- Decisions from the Raft log, with none from a quota share in between, after which a check probes for the leader with
-- NO_FORWARD.
local LOG_ANSWERS_MIN = 16
-- Bounds on the interval between leader probes, in seconds. The interval doubles after each NOT_LEADER.
local ASK_PAUSE_MIN, ASK_PAUSE_MAX = 1, 32
local PINGS = 5
-- The client switches only if the leader's round-trip time is at most twice the current node's plus this many seconds.
local NEAR_MARGIN = 0.002
-- The fraction of a deadline after which a node reports that it cannot make an exact decision.
local EXACT_PART = 0.75
-- Seconds to stop sending SESSION when the Raft log is too slow to open a session but quota shares still give
-- decisions.
local SESSION_PAUSE = 10
-- Bounds a wait for a permit, and a delay. A limit's `delay` is at most 10 minutes.
local WAIT_SECONDS_MAX = 660
-- While this many checks wait, further checks are denied instead of delayed.
local WAITERS_MAX = 10000
-- Minimum seconds between two resumed attempts, so that a WAIT that ends at once causes no busy loop.
local ATTEMPT_INTERVAL_MIN = 0.01
-- A request that has not woken up this many seconds after its delay has been aborted.
local ABORTED_AFTER = 1

-- Little-endian encoding and decoding.

-- Answer tables are preallocated with this many fields on LuaJIT, because growing a table copies it.
local ANSWER_FIELDS = 12
local has_new_table, new_table = pcall(require, "table.new")
if not has_new_table then new_table = function() return {} end end

local function u8(n) return char(n) end
local function u16(n) return char(n % 256, floor(n / 256) % 256) end
local function u32(n) return char(n % 256, floor(n / 256) % 256, floor(n / 65536) % 256, floor(n / 16777216) % 256) end
local function u64(n) return u32(n % 4294967296) .. u32(floor(n / 4294967296)) end
local function name(text) return u8(#text) .. text end

local function u16_at(data, at)
  local low, high = byte(data, at, at + 1)
  return low + high * 256
end

local function u32_at(data, at) return u16_at(data, at) + u16_at(data, at + 2) * 65536 end

-- A sequential decoder for response fields. Raises an error if the response is truncated.
local Reader = {}
Reader.__index = Reader

local function reader(data) return setmetatable({ data = data, at = 1 }, Reader) end

-- Skips `count` bytes and returns their starting position.
---@param count integer
---@return integer
function Reader:skip(count)
  local from = self.at
  if from + count - 1 > #self.data then error("an answer ends within a field", 0) end
  self.at = from + count
  return from
end

function Reader:raw(count)
  local from = self:skip(count)
  return self.data:sub(from, from + count - 1)
end

-- Reads an unsigned integer of 1, 2 or 4 bytes.
function Reader:number(bytes)
  local from = self:skip(bytes)
  local a, b, c, d = byte(self.data, from, from + bytes - 1)
  return a + (b or 0) * 256 + (c or 0) * 65536 + (d or 0) * 16777216
end

function Reader:name() return self:raw(self:number(1)) end
function Reader:counted() return self:raw(self:number(2)) end

-- Returns whether bit `n` is set in a little-endian byte string.
local function bit_of(bytes, n)
  local of = byte(bytes, floor(n / 8) + 1) or 0
  return floor(of / 2 ^ (n % 8)) % 2 == 1
end

local function has(flags, flag) return floor(flags / flag) % 2 == 1 end

-- Returns the message of an ERROR frame, and whether the error is a setup error.
---@param body string
---@return string message, boolean is_setup_error
local function read_error(body)
  if #body < 18 then return "an error without a message", false end
  return body:sub(19, 18 + u16_at(body, 17)), SETUP_ERRORS[u16_at(body, 1)] == true
end

local function read_handle(r)
  local handle = { number = r:number(4), denies = r:number(1) == 2 }
  handle.counts_reports = r:number(1) == 1
  handle.denied_status = r:number(2)
  handle.layout = r:raw(8)
  r:raw(8)
  handle.api = r:name()
  r:name()
  handle.slots, handle.headers, handle.static = {}, {}, {}
  for slot = 1, r:number(1) do
    r:raw(2)
    handle.slots[slot] = r:name()
  end
  handle.meters = {}
  for meter = 1, r:number(1) do handle.meters[meter] = r:name() end
  for _ = 1, r:number(2) do
    r:raw(10)
    r:name()
    r:name()
  end
  for header = 1, r:number(1) do handle.headers[header] = r:name() end
  for header = 1, r:number(1) do handle.static[header] = { r:name(), r:counted() } end
  return handle
end

local function read_answer(handle, flags, r)
  local answer = new_table(0, ANSWER_FIELDS)
  answer.allowed, answer.headers = r:number(1) == 1, {}
  local is_delayed = r:number(1) == RETRY_AFTER and answer.allowed
  r:skip(2)
  local position = r:number(4)
  answer.from_memory, answer.is_local = position == MEMORY_POSITION, position == LOCAL_POSITION
  r:skip(8)
  answer.is_counted = r:number(4) + r:number(4) > 0 or answer.from_memory
  r:skip(8)
  local delay_at = r:skip(8)
  if is_delayed then answer.delay = (u32_at(r.data, delay_at) + u32_at(r.data, delay_at + 4) * 4294967296) / 1e9 end
  answer.report = answer.allowed and handle.counts_reports
  answer.unmatched, answer.failed_open = has(flags, UNMATCHED), has(flags, FAILED_OPEN)
  if has(flags, RENDERED) then
    answer.status = r:number(2)
    local present = r:raw(8)
    for index, header in ipairs(handle.headers) do
      if bit_of(present, index - 1) then
        answer.headers[#answer.headers + 1] = { header, r:counted() }
      end
    end
    answer.content_type = r:counted()
    local length = r:number(4)
    if length ~= 4294967295 then answer.body = r:raw(length) end
  end
  if has(flags, PERMIT) then answer.permit = r:raw(16) end
  return answer
end

---@param path string
---@return string? text, string? why
local function read_file(path)
  local file, why = io.open(path, "rb")
  if not file then return nil, why end
  local text = file:read("*a")
  file:close()
  return text, path .. " cannot be read"
end

-- Reloads the token file. On failure, keeps the previous token and returns the reason.
---@return string? why
function Client:renew_token()
  if not self.token_file then return end
  local text, why = read_file(self.token_file)
  local token = text and text:gsub("^\239\187\191", ""):match("%S+")
  if not token then return text and self.token_file .. " has no token" or why end
  self.token = token
end

-- Reloads the certificate and key. On failure, keeps the previous pair and returns the reason.
---@return string? why
function Client:renew_certificate()
  local tls = self.tls
  if not (tls and tls.directory) then return end
  local chain, no_chain = read_file(tls.directory .. "/tls.crt")
  local key, no_key = read_file(tls.directory .. "/tls.key")
  if not (chain and key) then return chain and no_key or no_chain end
  if self.pems == chain .. key then return end
  local ssl = require "ngx.ssl"
  local certificate, private = ssl.parse_pem_cert(chain), ssl.parse_pem_priv_key(key)
  if not (certificate and private) then return tls.directory .. " has no usable certificate and key" end
  self.pems, tls.certificate, tls.key = chain .. key, certificate, private
end

-- Reloads the certificate and the token, and logs a failure at most once every ten seconds.
function Client:renew()
  local no_certificate, no_token = self:renew_certificate(), self:renew_token()
  local why = no_certificate or no_token
  if why and os.time() >= (self.warned_at or 0) + 10 then
    self.warned_at = os.time()
    local line = "tollkeeper: the old certificate or token stays in use: " .. why
    if ngx then ngx.log(ngx.WARN, line) else io.stderr:write(line, "\n") end
  end
end

-- Creates a client without connecting. The options are listed at the top of this file. Raises an error if `nodes` is
-- empty, or if `token_file` or `tls.directory` cannot be loaded.
function tollkeeper.new(options)
  assert(not options.nodes or #options.nodes > 0, "`nodes` must have at least one node")
  local client = setmetatable({
    nodes = options.nodes,
    current = 1,
    tls = options.tls == true and {} or options.tls,
    host = options.host or "127.0.0.1",
    port = options.port or 7440,
    socket = options.socket,
    timeout = options.timeout or 50,
    idle = options.idle or 60000,
    connections = options.connections or 64,
    token = options.token or "",
    token_file = options.token_file,
    seconds = options.seconds,
    fail_open = options.fail_open ~= false,
    fail_on_setup_error = options.fail_on_setup_error,
    prefer_leader = options.prefer_leader ~= false and #(options.nodes or {}) > 1 and (ngx or core) ~= nil,
    waiters = setmetatable({}, { __mode = "k" }),
    waiter_count = 0,
    log_answers = 0,
    ask_at = 0,
    ask_pause = ASK_PAUSE_MIN,
    handles = {},
    sessions = {},
    open_at = 0,
    calls = 0,
  }, Client)
  local why = client:renew_certificate() or client:renew_token()
  return assert(not why, why) and client
end

-- Returns the fail-open or fail-closed answer to use when no server makes a decision.
function Client:unavailable(api, why)
  local handle = self.handles[api]
  local denies = not self.fail_open
  if handle then denies = handle.denies end
  local answer = { allowed = not denies, headers = {}, failed = why }
  answer.status = denies and (handle and handle.denied_status or 503) or 200
  if denies and handle then answer.headers = handle.static end
  answer.report = not denies and handle ~= nil and handle.counts_reports
  return answer
end

---@param socket table
---@return boolean
local function is_new(socket) return not socket.getreusedtimes or socket:getreusedtimes() == 0 end

---@param host string
---@return boolean
local function is_unix(host) return host:sub(1, 6) == "unix:/" end

-- Calls `connect` without nil arguments. Sockets check their argument count, so a missing port must be omitted.
local function dial(connect, socket, host, port, pool)
  if pool and port then return connect(socket, host, port, pool) end
  if pool then return connect(socket, host, pool) end
  if port then return connect(socket, host, port) end
  return connect(socket, host)
end

-- Connects a socket to a node, using TLS if configured. TLS also applies to Unix sockets, which may lead to a tunnel.
---@param socket table
---@param node { host: string, port: integer?, tls: false?, pool: table? }
---@param client table
---@return any connected, string? why, boolean? is_setup_error
local function open(socket, node, client)
  local host, port, tls = node.host, node.port, node.tls ~= false and client.tls
  if is_unix(host) then
    -- Only HAProxy's sockets have `connect_ssl`. The OS treats `///PATH` as `/PATH`.
    host, port = socket.connect_ssl and "unix@" .. host:sub(6) or host, nil
  elseif not (port or host:find("^unix[:@]")) then
    port = 7440
  end
  if not tls then return dial(socket.connect, socket, host, port, node.pool) end
  if not socket.sslhandshake then
    if not socket.connect_ssl then return nil, "this host's sockets have no TLS", true end
    if tls.verify ~= false or tls.certificate then
      return nil, "this host's sockets can neither verify nor show a certificate", true
    end
    return dial(socket.connect_ssl, socket, host, port)
  end
  local done, why = dial(socket.connect, socket, host, port, node.pool)
  if not done or not is_new(socket) then return done, why end
  if tls.directory then client:renew() end
  if tls.certificate then
    if not socket.setclientcert then return nil, "this host's sockets cannot show a certificate", true end
    done, why = socket:setclientcert(tls.certificate, tls.key)
    if not done then return nil, why, true end
  end
  done, why = socket:sslhandshake(false, tls.name or host, tls.verify ~= false)
  if not done then
    -- nginx starts the message of a failed verification with OpenSSL's error number.
    return nil, why, why == "certificate host mismatch" or tostring(why):find("^%d+: ") ~= nil
  end
  -- If the handshake completes without waiting for the network, some versions of lua-nginx-module report success
  -- even though verification has failed. They do close the socket.
  if socket.getreusedtimes and not socket:getreusedtimes() then
    return nil, "the server's certificate failed verification", true
  end
  return done
end

---@param client table
---@param socket table
---@param ms number
local function set_timeout(client, socket, ms) socket:settimeout(client.seconds and ms / 1000 or ms) end

-- Returns a connected socket, and for a new connection the Raft node id as the third result. On failure, returns nil,
-- an error message and whether the cause is a setup error.
function Client:connect(node)
  node = node or self.nodes and self.nodes[self.current] or self
  local socket = self.socket()
  set_timeout(self, socket, self.timeout)
  local connected, why, is_setup_error = open(socket, node, self)
  if not connected then
    socket:close()
    return nil, why or "cannot connect", is_setup_error
  end
  if is_new(socket) then
    if self.token_file then self:renew() end
    local hello = "TOLL" .. u16(1) .. u16(1) .. name("tollkeeper-lua/1")
      .. u8(self.token == "" and 0 or 1) .. u16(#self.token) .. self.token
    local op, body, is_refused = self:call(socket, HELLO, RETRIES + PERMIT_WAITS, hello)
    if op ~= HELLO + ANSWER then
      socket:close()
      if op then return nil, read_error(body) end
      return nil, body, is_refused
    end
    local instance = body:sub(17, 32)
    if instance ~= self.instance then self.instance, self.sessions = instance, {} end
    return socket, nil, body:sub(33, 40)
  end
  return socket
end

-- Sends a frame and reads the response. Returns op, body and flags. On failure, returns nil, an error message and
-- whether the cause is a setup error.
function Client:call(socket, op, flags, body)
  self.calls = self.calls + 1
  local id = u64(self.calls)
  local sent, why = socket:send(u32(16 + #body) .. u32(op + flags * 65536) .. id .. body)
  if not sent then return nil, why or "cannot send" end
  while true do
    local head, why = socket:receive(16)
    if not head or #head < 16 then return nil, why or "the server closed" end
    local length, op, flags = u32_at(head, 1), u16_at(head, 5), u16_at(head, 7)
    if length < 16 or length > ANSWER_BYTES_MAX then return nil, "a frame of a wrong length" end
    local body = ""
    if length > 16 then
      body, why = socket:receive(length - 16)
      if not body or #body < length - 16 then return nil, why or "the server closed" end
    end
    -- Skip unrelated frames: GOAWAY, or a late response to an earlier request.
    if head:sub(9) == id then return op, body, flags end
    if op == ERROR then
      local message, is_setup_error = read_error(body)
      return nil, "the server closes: " .. message, is_setup_error
    end
  end
end

-- Fetches and caches the API's handle. Returns the handle, or nil, an error message and whether the cause is a setup
-- error.
function Client:prepare(socket, api)
  local op, body = self:call(socket, PREPARE, 0, name(api) .. name(""))
  if not op then return nil, body end
  if op ~= PREPARE + ANSWER then return nil, read_error(body) end
  local handle = read_handle(reader(body))
  self.handles[api] = handle
  return handle
end

-- Encodes the number of costs, then `stamp` (the deadline and the idempotency key, if any), then the costs.
local function costs_of(handle, cost, stamp)
  if type(cost) == "number" then cost = { requests = cost } end
  if not cost then return u8(0) .. stamp end
  local costs = {}
  for index, meter in ipairs(handle.meters) do
    costs[index] = u64(cost[meter] or (meter == "requests" and 1 or 0))
  end
  return u8(#costs) .. stamp .. table.concat(costs)
end

-- Returns a 26-digit checksum: two polynomial hashes that are exact in Lua 5.1's floating-point numbers. Collision
-- resistance is not needed, because a collision only makes two values share a counter.
---@param text string
---@return string
local function checksum(text)
  local a, b = 1, 1
  for at = 1, #text do
    local next = byte(text, at)
    a, b = (a * 257 + next) % 1099511627689, (b * 263 + next) % 1099511627609
  end
  return ("%013.0f%013.0f"):format(a, b)
end

---@param value string
---@return string
local function short_value(value)
  if #value <= VALUE_BYTES_MAX then return value end
  return value:sub(1, END_BYTES) .. checksum(value) .. value:sub(-END_BYTES)
end

-- Replaces an oversized request part, such as `@cookie`, with a placeholder. Shortening could drop the relevant cookie.
---@param part string
---@return string
local function whole_part(part)
  return #part <= PART_BYTES_MAX and part or "(unreadable value)"
end

-- Splits a path into segments, normalized as on the server (see "Routes" in docs/reference/policy.md).
---@param path string
---@return string[]
local function normal_segments(path)
  local segments = {}
  path = path:match("^[%w+.-]*://[^/\\]*(.*)") or path:match("^[%w+.-]*:(/.*)") or path
  for written in path:gmatch("[^/\\]+") do
    local segment = written:match("^[^;]*")
      :gsub("%%(%x%x)", function(digits) return char(tonumber(digits, 16)) end)
      :gsub("[^A-Za-z0-9._~!$&'()*+,=:@-]", function(odd) return ("%%%02X"):format(byte(odd)) end)
    if segment == ".." then
      segments[#segments] = nil
    elseif segment ~= "" and segment ~= "." then
      segments[#segments + 1] = segment
    end
  end
  return segments
end

-- Returns the text before the first `sign`. Uses a plain search, because LuaJIT does not compile pattern matching.
---@param text string
---@param sign string
---@return string
local function before(text, sign)
  local at = text:find(sign, 1, true)
  return at and text:sub(1, at - 1) or text
end

-- Shortens a path to fit the protocol while still matching the same routes. The path is normalized first, because
-- otherwise padding such as `/x/../` could hide the route.
---@param target string
---@return string
local function short_path(target)
  local path = before(before(target, "?"), "#")
  if #path <= VALUE_BYTES_MAX then return path end
  local segments = normal_segments(path)
  for _, bytes_max in ipairs(SEGMENT_BYTES_MAX) do
    for index, segment in ipairs(segments) do
      if #segment > bytes_max then segments[index] = checksum(segment) end
    end
    path = "/" .. table.concat(segments, "/")
    if #path <= VALUE_BYTES_MAX then return path end
  end
  return path:sub(1, 2 * END_BYTES):match("^.*/") .. checksum(path)
end

-- Encodes the body of a CHECK or REPORT request.
local function body_of(handle, values, cost, stamp)
  local presence, given = 0, ""
  for index, slot in ipairs(handle.slots) do
    local value = values[slot]
    if value ~= nil then
      local shorten = slot == "path" and short_path or byte(slot) == AT_SIGN and whole_part or short_value
      value = shorten(tostring(value))
      presence, given = presence + 2 ^ (index - 1), given .. u16(#value) .. value
    end
  end
  return u32(handle.number) .. u32(presence) .. handle.layout .. costs_of(handle, cost, stamp) .. given
end

-- Idempotency keys (request ids). All attempts of a check or report share one `call` table. `call.id` is the key, and
-- `call.may_be_charged` is set once the outcome of an attempt is unknown.

-- Assigns the session's next idempotency key to the call, and adds the session to the client's list. HAProxy can
-- preempt Lua at any point, so the caller must own the session exclusively until then.
--
-- If the new key would push an unfinished call out of the server's deduplication window, drops the session and returns
-- false. A slow call therefore keeps a valid key, and an aborted call blocks nothing.
---@param client table
---@param session table
---@param call table
---@return boolean
local function take_id(client, session, call)
  local sequence = session.sequence + 1
  local slot = sequence % session.window + 1
  if session.unfinished[slot] then return false end
  session.sequence, session.unfinished[slot] = sequence, true
  call.id, call.session, call.slot = session.number .. u64(sequence), session, slot
  table.insert(client.sessions, session)
  return true
end

-- Ends the use of the call's idempotency key, so that a further attempt gets a new one.
---@param call table
local function drop_id(call)
  if not call.session then return end
  call.session.unfinished[call.slot] = false
  call.id, call.session = nil, nil
end

-- Like `drop_id`, but a queued check keeps a key that may have been charged, so that no later attempt charges again.
---@param call table
local function drop_id_unless_in_doubt(call)
  if not (call.is_queued and call.may_be_charged) then drop_id(call) end
end

-- Assigns an idempotency key to the call, opening a session if necessary. The call gets no key if the server does not
-- offer sessions to this client. On failure, returns the reason, and whether the node is up but cannot decide exactly.
---@param client table
---@param socket table
---@param call table
---@return string? why, boolean? cannot_decide
local function identify(client, socket, call)
  -- An nginx worker must not use a session inherited from its parent process.
  local pid = ngx and ngx.worker.pid()
  local session = table.remove(client.sessions)
  if session and session.pid == pid and take_id(client, session, call) then return end
  if session then return identify(client, socket, call) end
  if os.time() < client.open_at then return end

  -- On a new connection, the node has just responded to HELLO, so it is up. The node knows no deadline for SESSION, so
  -- the client enforces one.
  local is_greeted = is_new(socket)
  if is_greeted then set_timeout(client, socket, math.ceil(EXACT_PART * client.timeout)) end
  local op, body = client:call(socket, SESSION, 0, "")
  if not op then return body, is_greeted end
  set_timeout(client, socket, client.timeout)

  local r = reader(body)
  if op == SESSION + ANSWER then
    take_id(client, { number = r:raw(8), window = r:number(4), sequence = 0, unfinished = {}, pid = pid }, call)
    return
  end
  local code = r:number(2)
  r:skip(14)
  if TRY_ANOTHER[code] or CANNOT_DECIDE[code] then return r:counted(), CANNOT_DECIDE[code] end
end

-- Leader affinity.

---@return number
local function seconds_now()
  if ngx then
    ngx.update_time()
    return ngx.now()
  end
  local now = core.now()
  return now.sec + now.usec / 1e6
end

-- Returns the minimum round-trip time to a node. Returns nil if the node does not respond, or if `wanted` is given and
-- is not the node's Raft node id.
---@param client table
---@param node table
---@param wanted string?
---@return number? seconds
local function round_trip(client, node, wanted)
  -- Only a new connection reveals the node id, so use an nginx connection pool that is always empty.
  local pool = ngx and { pool = "tollkeeper-search" }
  local socket, _, number = client:connect { host = node.host, port = node.port, tls = node.tls, pool = pool }
  if not socket then return nil end
  local shortest = (not wanted or number == wanted) and math.huge or nil
  for _ = 1, PINGS do
    if not shortest then break end
    local sent_at = seconds_now()
    local is_answered = client:call(socket, PING, 0, u16(0)) == PING + ANSWER
    shortest = is_answered and math.min(shortest, seconds_now() - sent_at) or nil
  end
  socket:close()
  return shortest
end

-- Switches to the leader if it is a configured node with low enough latency, unless the client fails over meanwhile.
---@param client table
---@param leader string
local function follow(client, leader)
  local from = client.current
  local own = round_trip(client, client.nodes[from])
  if not own then return end
  for index, node in ipairs(client.nodes) do
    local other = index ~= from and round_trip(client, node, leader)
    if other and other <= 2 * own + NEAR_MARGIN then
      if client.current == from and not client.alone then client.current = index end
      return
    end
  end
end

-- Returns whether this check should probe for the leader with NO_FORWARD. True for one check per interval.
---@param client table
---@return boolean
local function take_turn(client)
  if not client.prefer_leader or client.alone or client.log_answers < LOG_ANSWERS_MIN then return false end
  -- LuaJIT does not compile `os.time`.
  local now = ngx and ngx.now() or seconds_now()
  if now < client.ask_at then return false end
  client.ask_at = now + ASK_PAUSE_MIN
  local host = client.nodes[client.current].host
  return not (is_unix(host) or host:find("^unix@"))
end

-- Like `Client:call`, but sets NO_FORWARD. On NOT_LEADER, starts leader discovery and resends without the flag.
---@param client table
---@param socket table
---@param request integer
---@param wanted integer
---@param asked string
---@return integer? op, string body, integer? flags
local function call_asking_leader(client, socket, request, wanted, asked)
  local op, body, flags = client:call(socket, request, wanted + NO_FORWARD, asked)
  if op == request + ANSWER then client.ask_pause = ASK_PAUSE_MIN end
  if op ~= ERROR or u16_at(body, 1) ~= NOT_LEADER then return op, body, flags end
  client.ask_pause = math.min(2 * client.ask_pause, ASK_PAUSE_MAX)
  client.ask_at = seconds_now() + client.ask_pause
  local r = reader(body)
  r:skip(16)
  r:counted()
  r:skip(4)
  local leader = r:raw(8)
  local function search() follow(client, leader) end
  if ngx then ngx.timer.at(0, search) else core.register_task(search) end
  return client:call(socket, request, wanted, asked)
end

---@param client table
---@param answer table
local function note_source(client, answer)
  if answer.from_memory then
    client.log_answers = 0
  elseif answer.is_counted then
    client.log_answers = client.log_answers + 1
  end
end

-- Sends a check or report on a connection. Unless `is_early` or `call.ticket` is set, this is the request's last
-- attempt. After a provisional denial, `call.is_queued` is set. Returns:
-- 1. the answer (`true` for a report), or nil on failure
-- 2. the error message
-- 3. whether the connection can be reused
-- 4. whether to retry on another node
-- 5. whether this node is unable to make an exact decision
function Client:ask(socket, request, api, values, cost, is_early, call)
  call = call or {}
  -- Three attempts, because both the handle and the session may be stale.
  for _ = 1, 3 do
    local handle, why, is_setup_error = self.handles[api]
    if not handle then
      handle, why, is_setup_error = self:prepare(socket, api)
      if is_setup_error then call.has_setup_error = true end
      if not handle then return nil, why, false, true end
    end
    if is_early and not call.id then
      local no_session, cannot_decide = identify(self, socket, call)
      if no_session then return nil, no_session, false, true, cannot_decide end
    end

    local id = (is_early or call.may_be_charged) and call.id
    local may_repeat = is_early and (request == CHECK or id ~= nil)
    local deadline = request == CHECK and u64(floor(self.timeout * 1e6)) or ""
    local asked = body_of(handle, values, cost, deadline .. (id or ""))
    local ticket = call.ticket
    if ticket then asked = asked .. ticket end
    local wanted = (request == CHECK and RENDERED + DEADLINE or 0) + (ticket and RESUMED or is_early and 0 or LAST_TRY)
      + (call.can_wait and CAN_WAIT or 0)
      + (#asked > VALUE_BYTES_MAX and LONG_VALUES or 0)
      + (id and REQUEST_ID or 0) + (id and request == CHECK and not call.may_be_charged and MAY_FORGET_ID or 0)
    local exchange = request == CHECK and is_early and not ticket and take_turn(self) and call_asking_leader
      or self.call
    local op, body, flags = exchange(self, socket, request, wanted, asked)
    if not op then
      call.may_be_charged = true
      return nil, body, false, may_repeat
    end
    if op == request + ANSWER then
      if request == REPORT then return true, nil, true end
      local answer = read_answer(handle, flags, reader(body))
      note_source(self, answer)
      if call.can_wait and has(flags, WAITING) then call.ticket, call.is_queued = body:sub(-TICKET_BYTES), true end
      return answer, nil, true
    end
    local r = reader(body)
    local code, closes = r:number(2), r:number(1) % 2 == 1
    r:raw(13)
    local message = r:counted()
    if code == UNKNOWN_HANDLE or code == STALE_HANDLE then
      -- The policy changed and nothing was charged. Fetch the handle again.
      self.handles[api] = nil
    elseif code == UNKNOWN_SESSION then
      -- Drop all sessions, because the others have been idle even longer.
      self.sessions, call.id = {}, nil
      -- Retrying with a new idempotency key could charge twice.
      if call.may_be_charged then return nil, message, not closes, false end
    elseif code == UNKNOWN_OUTCOME then
      call.may_be_charged = true
      return nil, message, not closes, may_repeat, true
    elseif code == BAD_ATTRIBUTE or code == TOO_LARGE then
      -- Deny regardless of `when_unavailable`, so that a missing attribute or an invalid value cannot be used to bypass
      -- a limit.
      local answer = { allowed = false, status = 400, headers = handle.static, failed = message }
      return answer, nil, not closes
    else
      if SETUP_ERRORS[code] then call.has_setup_error = true end
      return nil, message, not closes, TRY_ANOTHER[code], CANNOT_DECIDE[code]
    end
    if closes then return nil, message, false, true end
  end
  return nil, "the policy or the session changes too often", true
end

-- Calls `attempt` on each node in turn, starting with the current node. `attempt` returns a result, or else nil, an
-- error message and whether to try the next node.
---@param attempt fun(node: table, index: integer, context: any): any, string?, boolean?
---@return any result, string? why
function Client:at_any_node(attempt, context)
  local nodes, first, reasons = self.nodes, self.current, nil
  local count = nodes and #nodes or 1
  for step = 0, count - 1 do
    local index = (first + step - 1) % count + 1
    local node = nodes and nodes[index] or self
    local result, why, again = attempt(node, index, context)
    -- A node that cannot decide may fail open. The request may have been charged, so only later requests fail over.
    -- Do not fail over after a local fallback decision: the next node would grant the quota again.
    local failed = not result or (type(result) == "table" and result.failed_open and not result.is_local)
    if failed and self.current == index then self.current = index % count + 1 end
    if result then return result end
    reasons = reasons or {}
    reasons[#reasons + 1] = ((nodes or is_unix(node.host)) and node.host .. ": " or "") .. tostring(why)
    if not again then break end
  end
  return nil, table.concat(reasons, "; ")
end

-- Fetches the API's handle in advance, so that the policy's `when_unavailable` applies from the first check. Returns
-- true, or false and an error message.
function Client:warm(api)
  local handle, why = self:at_any_node(function(node)
    local socket, why = self:connect(node)
    if not socket then return nil, why, true end
    local fine, handle, why = pcall(self.prepare, self, socket, api)
    socket:close()
    if not fine then return nil, handle, true end
    return handle, why, true
  end)
  return handle ~= nil, why or handle
end

-- Makes one attempt on a node. Returns the same values as `ask`, except for whether the connection can be reused.
-- The connection of a queued check stays in `call.socket`, for its WAITs and its next attempt.
---@param node table
---@return any answer, string? why, boolean? again, boolean? cannot_decide
function Client:try(node, request, api, values, cost, is_early, call)
  local socket, why, is_setup_error = call and call.socket
  if socket then call.socket = nil else socket, why, is_setup_error = self:connect(node) end
  if not socket then
    if is_setup_error and call then call.has_setup_error = true end
    return nil, why, true
  end
  local fine, answer, why, good, again, cannot_decide =
    pcall(self.ask, self, socket, request, api, values, cost, is_early, call)
  if call and call.is_queued then
    call.socket, call.node = socket, node
  elseif fine and good and socket.setkeepalive and (answer or not (call and call.ticket)) then
    -- After a resumed attempt without an answer, closing the connection removes the check from the queue.
    socket:setkeepalive(self.idle, self.connections)
  else
    socket:close()
  end
  if not fine then return nil, answer end
  return answer, why, again, cannot_decide
end

-- Sends a request to the local fallback node, `self.alone`. Local fallback lasts until any node makes an exact
-- decision.
---@param call table
---@return any answer, string? why, boolean? again
function Client:send_local(call)
  local request, api, values, cost = call.request, call.api, call.values, call.cost
  local alone, answer, why, again, cannot_decide = self.alone
  if request == CHECK and os.time() ~= self.looked_at then
    self.looked_at = os.time()
    repeat self.current = self.current % #self.nodes + 1 until self.current ~= alone
    answer = self:try(self.nodes[self.current], request, api, values, cost, true, call)
  end
  if not answer then
    answer, why, again, cannot_decide = self:try(self.nodes[alone], request, api, values, cost, false, call)
    if type(answer) == "table" and answer.is_counted then self.current = alone end
  end
  if type(answer) == "table" and answer.is_counted or not (answer or cannot_decide) then self.alone = nil end
  return answer, why, again and not cannot_decide
end

-- Makes one attempt for `send`. This is not a closure, because LuaJIT does not compile code that creates closures.
local function try_to_send(node, index, call)
  local client = call.client
  local is_early = client.nodes and #client.nodes > 1
  local answer, why, again, cannot_decide =
    client:try(node, call.request, call.api, call.values, call.cost, is_early, call)
  -- Pick the lowest index, so that all clients with the same node list share one node's local fallback counters.
  if cannot_decide and is_early then call.alone = math.min(index, call.alone or index) end
  call.may_repeat = again
  return answer, why, again
end

---@param call table
---@return any answer, string? why
function Client:make_tries(call)
  if self.alone then
    local answer, why, again = self:send_local(call)
    if not again then return answer, why end
  end
  local answer, why = self:at_any_node(try_to_send, call)
  if answer or not (call.alone and call.may_repeat) then return answer, why end
  self.alone, self.looked_at = self.alone or call.alone, os.time()
  answer, why = self:send_local(call)
  if not call.id and type(answer) == "table" and answer.from_memory then self.open_at = os.time() + SESSION_PAUSE end
  return answer, why
end

-- Waiting (sections 6.7 and 6.10 of SPEC.md). If the host aborts a request, its connection closes or falls silent, and
-- the server removes the check from its queue.

-- Counts the waiters anew. An aborted request never subtracts itself, but the garbage collector removes its entry.
---@param client table
local function recount_waiters(client)
  local count = 0
  for _ in pairs(client.waiters) do count = count + 1 end
  client.waiter_count = count
end

-- Returns whether a new check may wait.
---@param client table
---@return boolean
local function has_room_to_wait(client)
  if client.waiter_count >= WAITERS_MAX and client.recounted_at ~= os.time() then
    client.recounted_at = os.time()
    -- HAProxy can preempt the traversal, which may then fail.
    pcall(recount_waiters, client)
  end
  return (ngx or core) ~= nil and client.waiter_count < WAITERS_MAX
end

-- Sleeps for at least `seconds`. Timers count whole milliseconds from a cached clock, so they can fire early.
---@param seconds number
local function sleep(seconds)
  local due_at = seconds_now() + seconds
  while seconds > 0 do
    local ms = math.ceil(seconds * 1000) + 1
    if ngx then ngx.sleep(ms / 1000) else core.msleep(ms) end
    seconds = due_at - seconds_now()
  end
end

-- Sends WAITs until the next attempt is due or `ends_at` has passed. Returns false if the connection fails, or if the
-- client has switched to another node: waiters at a follower lose to those at the leader.
---@param client table
---@param call table
---@param ends_at number
---@return boolean
local function wait_until_ready(client, call, ends_at)
  local asked = call.ticket .. u64(floor(client.timeout * 1e6))
  repeat
    local op, body = client:call(call.socket, WAIT, 0, asked)
    if op ~= WAIT + ANSWER then return false end
    -- During local fallback, `current` is only the node that was probed last.
    if client.nodes and not client.alone and client.nodes[client.current] ~= call.node then return false end
  until byte(body) ~= 0 or seconds_now() >= ends_at
  return true
end

-- Makes a resumed attempt, first on the connection that holds the waiter if that still works. Never asks for local
-- fallback, which does not count permits.
---@param client table
---@param call table
---@return table? answer, string? why
local function resume(client, call)
  local nodes, node = client.nodes, call.node
  call.is_queued = false
  if call.socket then
    local answer, why, again = client:try(node, CHECK, call.api, call.values, call.cost, nodes and #nodes > 1, call)
    if answer or not again then return answer, why end
  end
  if nodes and nodes[client.current] == node then client.current = client.current % #nodes + 1 end
  return client:at_any_node(try_to_send, call)
end

-- Returns the decision of a queued check, or its latest provisional denial if there is none.
---@param client table
---@param call table
---@param denial table
---@return table answer
local function wait_for_permit(client, call, denial)
  local ends_at, next_attempt_at = seconds_now() + WAIT_SECONDS_MAX, 0
  while true do
    local is_node_usable = wait_until_ready(client, call, ends_at)
    local is_overdue = seconds_now() >= ends_at
    if is_overdue or not is_node_usable then
      call.socket:close()
      call.socket = nil
    end
    if is_overdue then
      denial.failed = "the wait for a permit did not end"
      return denial
    end
    sleep(next_attempt_at - seconds_now())
    next_attempt_at = seconds_now() + ATTEMPT_INTERVAL_MIN
    local answer, why = resume(client, call)
    drop_id_unless_in_doubt(call)
    if not answer or answer.failed_open and not answer.is_counted then
      if answer and answer.permit then client:release(answer.permit) end
      denial.failed = why or "the server failed open"
      return denial
    end
    if not call.is_queued then return answer end
    denial = answer
  end
end

-- Sleeps in HAProxy, and releases the permit if the request is aborted meanwhile. An aborted action runs no more code,
-- so its caller never learns of the permit.
---@param client table
---@param permit string
---@param seconds number
local function sleep_with_permit(client, permit, seconds)
  local has_woken = false
  core.register_task(function()
    sleep(seconds + ABORTED_AFTER)
    if has_woken then return end
    local done, why = client:release(permit)
    if not done then core.Alert("tollkeeper: no release: " .. why) end
  end)
  sleep(seconds)
  has_woken = true
end

-- Waits for a permit, a delay or both, and returns the final answer.
---@param client table
---@param call table
---@param answer table
---@param before_delay fun(client: table, answer: table)?
---@return table answer
local function wait(client, call, answer, before_delay)
  client.waiters[call], client.waiter_count = true, client.waiter_count + 1
  if call.is_queued then answer = wait_for_permit(client, call, answer) end
  drop_id(call)
  if answer.delay then
    if before_delay then before_delay(client, answer) end
    local seconds = math.min(answer.delay, WAIT_SECONDS_MAX)
    if answer.permit and not ngx then sleep_with_permit(client, answer.permit, seconds) else sleep(seconds) end
  end
  client.waiters[call], client.waiter_count = nil, client.waiter_count - 1
  return answer
end

-- Sends a check or report, with failover. Returns the answer, or nil, an error message and whether a node rejected the
-- client's setup. Only a check may set `can_wait`.
function Client:send(request, api, values, cost, can_wait, before_delay)
  local call = { client = self, request = request, api = api, values = values, cost = cost, can_wait = can_wait }
  local answer, why = self:make_tries(call)
  drop_id_unless_in_doubt(call)
  if can_wait and answer and (call.is_queued or answer.delay) then return wait(self, call, answer, before_delay) end
  return answer, why, call.has_setup_error
end

-- Decides whether a request is allowed and charges it. `values` maps attribute names to values, and `cost` is optional.
-- Always returns an answer; the top of this file lists the fields. The optional `before_delay(client, answer)` runs
-- before a delay, during which the host may abort the request.
function Client:check(api, values, cost, before_delay)
  local answer, why, has_setup_error = self:send(CHECK, api, values, cost, has_room_to_wait(self), before_delay)
  if answer then return answer end
  if not (has_setup_error and self.fail_on_setup_error) then return self:unavailable(api, why) end
  -- The body reveals nothing about the setup.
  return {
    allowed = false, status = 500, headers = {}, failed = why, is_setup_error = true,
    body = "Internal Server Error\n", content_type = "text/plain; charset=utf-8",
  }
end

-- Charges the limits that depend on the response. Pass the check's `values` plus `status`. Returns true, or nil and an
-- error message.
function Client:report(api, values, cost)
  local answer, why = self:send(REPORT, api, values, cost)
  -- A report with a missing or invalid attribute gets the same denial as a check, and has charged nothing.
  if type(answer) == "table" then return nil, answer.failed end
  return answer, why
end

-- Releases the permit from `answer.permit`. Returns true, or nil and an error message.
---@param permit string
---@return boolean? released, string? why
function Client:release(permit)
  return self:at_any_node(function(node)
    local socket, why = self:connect(node)
    if not socket then return nil, why, true end
    local op, body = self:call(socket, RELEASE, 0, permit)
    if op == RELEASE + ANSWER and socket.setkeepalive then
      socket:setkeepalive(self.idle, self.connections)
    else
      socket:close()
    end
    return op == RELEASE + ANSWER or nil, op and body:sub(19, 274) or body, true
  end)
end

-- gRPC. A response has HTTP status 200 even if the call failed, and clients treat an HTTP 429 as UNAVAILABLE.

-- The HTTP status of each gRPC status code, as `google.rpc.Code` defines it.
local HTTP_STATUSES = { [0] = 200, 499, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401 }
local GRPC_CANCELLED = 1
local GRPC_EXHAUSTED = { "8", "rate limit exceeded" }
local GRPC_DENIALS = {
  [400] = { "3", "invalid request" }, [401] = { "16", "unauthenticated" }, [403] = { "7", "permission denied" },
}

---@param content_type string?
---@return boolean
local function is_grpc(content_type)
  return content_type ~= nil and (content_type .. ";"):find("^application/grpc[+;]") ~= nil
end

-- Returns the status to report for a response. `grpc_status` is the value of that header or trailer, if there is one.
---@param status integer
---@param grpc_status string|integer|nil
---@return integer
function tollkeeper.reported_status(status, grpc_status)
  if status ~= 200 or not grpc_status or grpc_status == "" then return status end
  return HTTP_STATUSES[tonumber(grpc_status) or -1] or 500
end

-- Returns the status, headers and body with which to deny a request. Only a gRPC call, which is a POST over HTTP/2 or
-- later, gets gRPC's status 200: a cache or an `auth_request` would take that status for success.
---@param answer table
---@param request { method: string, http_major: integer?, content_type: string? }
---@return integer status, string[][] headers, string body
function tollkeeper.denial(answer, request)
  local headers = {}
  for index, header in ipairs(answer.headers) do headers[index] = header end
  if not (request.method == "POST" and (request.http_major or 0) >= 2 and is_grpc(request.content_type)) then
    if answer.body then headers[#headers + 1] = { "Content-Type", answer.content_type } end
    return answer.status, headers, answer.body or ""
  end
  local grpc = answer.is_setup_error and { "13", "internal error" } or GRPC_DENIALS[answer.status] or GRPC_EXHAUSTED
  headers[#headers + 1] = { "Content-Type", "application/grpc" }
  headers[#headers + 1] = { "grpc-status", grpc[1] }
  headers[#headers + 1] = { "grpc-message", grpc[2] }
  return 200, headers, ""
end

-- The phase handlers for nginx. An internal redirect runs the access phase again and replaces `ngx.ctx`, so the state
-- of a request is kept here instead.

tollkeeper.nginx = {}

-- The checked requests of this worker. The values are weak: a request's first `ngx.ctx` keeps its state alive, and
-- nginx drops that table when the request ends, even if `finish` never runs.
local checked_requests = setmetatable({}, { __mode = "v" })

-- Identifies a request, or a stream in HTTP/2 and HTTP/3. A client cannot influence these variables.
---@return string
local function request_key() return ngx.var.connection .. " " .. ngx.var.connection_requests end

---@return table? state
local function request_state()
  if ngx.is_subrequest then return nil end
  return ngx.ctx.tollkeeper or ngx.req.is_internal() and checked_requests[request_key()] or nil
end

-- Reads an attribute when the policy first needs it.
local ATTRIBUTES_KEY = {}
local ON_DEMAND = {
  __index = function(values, attribute)
    local value = values[ATTRIBUTES_KEY][attribute]
    if type(value) == "function" then value = value() end
    values[attribute] = value
    return value
  end,
}

---@param answer table
local function send_denial(answer)
  local status, headers, body = tollkeeper.denial(answer, {
    -- The request line keeps the client's method, which an error page changes to GET.
    method = ngx.var.request:match("^%S+"),
    http_major = tonumber((ngx.var.server_protocol or ""):match("^HTTP/(%d)")),
    content_type = ngx.var.content_type,
  })
  ngx.status = status
  for _, header in ipairs(headers) do ngx.header[header[1]] = header[2] end
  -- With a length of 0, the headers end an HTTP/2 stream, as gRPC requires of a response without messages.
  ngx.header["Content-Length"] = #body
  ngx.print(body)
  return ngx.exit(status)
end

-- Lets `finish` release the permit if nginx aborts the request during its delay.
---@param client table
---@param answer table
local function remember_permit(client, answer)
  ngx.ctx.tollkeeper = { client = client, headers = {}, permit = answer.permit }
end

-- Checks the request unless it has been checked, and sends the response if it is denied. Ends the access handler.
-- `attributes` maps each name to a value, or to a function that returns the value.
---@param client table
---@param api string
---@param attributes table<string, string|fun(): string?>
function tollkeeper.nginx.check(client, api, attributes)
  -- A plain return would count as a login under `satisfy any`, and let the request skip authentication.
  if request_state() then return ngx.exit(ngx.DECLINED) end

  local values = setmetatable({ [ATTRIBUTES_KEY] = attributes }, ON_DEMAND)
  local answer = client:check(api, values, nil, remember_permit)
  if answer.failed then ngx.log(ngx.ERR, "tollkeeper: ", answer.failed) end
  if not answer.allowed then return send_denial(answer) end

  local state = { client = client, api = api, headers = answer.headers, permit = answer.permit }
  if answer.report then
    -- Read all attributes now, because a redirect can change the method, and a timer cannot read the request.
    state.report = {}
    for attribute in pairs(attributes) do state.report[attribute] = values[attribute] end
  end
  ngx.ctx.tollkeeper, checked_requests[request_key()] = state, state
  return ngx.exit(ngx.DECLINED)
end

-- Adds the policy's headers to the response. They replace the upstream server's headers of the same names.
function tollkeeper.nginx.set_headers()
  local state = request_state()
  if not state then return end
  for _, header in ipairs(state.headers) do ngx.header[header[1]] = header[2] end
end

---@param state table
local function report_and_release(_, state)
  if state.report then
    local done, why = state.client:report(state.api, state.report)
    if not done then ngx.log(ngx.ERR, "tollkeeper: no report: ", why) end
  end
  if state.permit then
    local done, why = state.client:release(state.permit)
    if not done then ngx.log(ngx.ERR, "tollkeeper: no release: ", why) end
  end
end

-- Reports the status and releases the permit, if the policy needs either. Further calls for a request do nothing.
-- If nginx has a number in the variable `$toll_redirect_status`, that number is reported instead.
function tollkeeper.nginx.finish()
  local state = request_state()
  if not state then return end
  ngx.ctx.tollkeeper, checked_requests[request_key()] = nil, nil
  if not (state.report or state.permit) then return end
  if state.report then
    local var = ngx.var
    -- A gRPC response that ends without a status has not succeeded.
    local grpc_status = var.upstream_trailer_grpc_status or var.upstream_http_grpc_status
      or is_grpc(var.upstream_http_content_type) and GRPC_CANCELLED or nil
    -- An error page must not hide an upstream server's 4xx, such as a failed login. nginx puts a comma after an attempt
    -- that it retried, and a colon before an internal redirect. A 404 commonly selects a fallback, whose status counts.
    local client_error = ((var.upstream_status or ""):gsub("404", "") .. " :"):match("(4%d%d) :")
    local status = tonumber(var.toll_redirect_status or "") or tonumber(client_error or var.status)
    state.report.status = tollkeeper.reported_status(status, grpc_status)
  end
  -- The log phase cannot use sockets, so a timer calls Tollkeeper.
  local started, why = ngx.timer.at(0, report_and_release, state)
  if not started then ngx.log(ngx.ERR, "tollkeeper: no report or release: ", why) end
end

return tollkeeper
