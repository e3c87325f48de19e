-- A program that was written against the last release's Lua client. `.ci/clients-of-release` runs it in nginx.
-- PORT is that of a server with policy.toml, and CUSTOMER is a name that has no counters yet.

local tollkeeper = require "tollkeeper"
local port, user = tonumber(os.getenv("PORT")), os.getenv("CUSTOMER")
-- Without a port, the client would ask whatever listens on the default one.
if not (port and user) then
  io.stderr:write("PORT and CUSTOMER must be set\n")
  os.exit(2)
end

local function get(path, status) return { method = "GET", path = path, user = user, status = status } end

local function header(answer, name)
  for _, pair in ipairs(answer.headers) do
    if pair[1] == name then return pair[2] end
  end
end

local function with_a_server()
  local client = tollkeeper.new {
    host = "127.0.0.1", port = port, socket = ngx.socket.tcp,
    timeout = 30000, seconds = false, idle = 1000, connections = 2,
  }
  assert(client:warm("shop"))
  local answer = client:check("shop", get("/calls"), 2)
  assert(answer.allowed and answer.status == 200 and not answer.failed and answer.from_memory == false)
  assert(header(answer, "X-RateLimit-Remaining") == "1")
  answer = client:check("shop", get("/calls"), 2)
  assert(not answer.allowed and answer.status == 429)
  assert(answer.body == '{"error": "too many"}' and answer.content_type == "application/json")

  assert(client:check("shop", get("/tokens"), { tokens = 100 }).allowed)
  assert(not client:check("shop", get("/tokens"), { tokens = 1 }).allowed)
  local permit = client:check("shop", get("/jobs")).permit
  assert(#permit == 16)
  -- The client of 4a8c29b cannot release.
  if client.release then
    assert(not client:check("shop", get("/jobs")).allowed)
    assert(client:release(permit))
    assert(client:check("shop", get("/jobs")).allowed)
  end
  assert(client:check("shop", get("/other")).unmatched)
  answer = client:check("shop", { method = "GET", path = "/calls" })
  assert(answer.status == 400 and answer.failed:find("user"))

  assert(client:check("shop", get("/login")).report)
  assert(client:report("shop", get("/login", 401)))
  assert(not client:check("shop", get("/login")).allowed)
end

local function with_a_node_that_is_down()
  local down = { host = "unix:" .. ngx.config.prefix() .. "nobody" }
  local function check(options)
    options.socket, options.timeout = ngx.socket.tcp, 30000
    return tollkeeper.new(options):check("shop", get("/calls"))
  end
  local answer = check { nodes = { down } }
  assert(answer.allowed and answer.failed)
  assert(check { nodes = { down }, fail_open = false }.status == 503)
  answer = check { nodes = { down, { host = "127.0.0.1", port = port } } }
  assert(answer.allowed and header(answer, "X-RateLimit-Remaining") == "0")
end

-- Only a timer may use sockets here.
ngx.timer.at(0, function()
  local passed, why = pcall(function()
    with_a_server()
    with_a_node_that_is_down()
  end)
  if not passed then io.stderr:write(why, "\n") end
  os.exit(passed and 0 or 1)
end)
