-- The application of the scenarios, in nginx or HAProxy. It knows only the attribute `user`.
-- It checks each request, and reports those to /login as failed.

local tollkeeper = require "tollkeeper"

local API, PORT = os.getenv("APP_API"), os.getenv("APP_PORT")

local options = {
  nodes = {},
  timeout = tonumber(os.getenv("APP_TIMEOUT_MS")),
  seconds = not ngx,
  token = os.getenv("APP_TOKEN"),
  socket = function() return ngx and ngx.socket.tcp() or core.tcp() end,
}
for server in os.getenv("APP_SERVERS"):gmatch("[^,]+") do
  local host, port = server:match("^(.*):(%d+)$")
  table.insert(options.nodes, { host = host or server, port = port and tonumber(port) })
end
if os.getenv("APP_PREFER_LEADER") == "0" then options.prefer_leader = false end
-- HAProxy's sockets cannot show a certificate.
if ngx and os.getenv("APP_CERTS") then options.tls = { directory = os.getenv("APP_CERTS"), verify = false } end
local client = tollkeeper.new(options)

local function announce()
  io.stdout:write("listening ", PORT, "\n")
  io.stdout:flush()
end

---@param path string
---@param attributes string
---@return integer status, table<string, string> headers
local function check(path, attributes)
  local values = { method = "GET", path = path, user = attributes:match('"user": "(.-)"') }
  local answer = client:check(API, values)
  if answer.report and path == "/login" then
    values.status = 401
    assert(client:report(API, values))
  end
  if answer.failed then io.stderr:write("tollkeeper: ", answer.failed, "\n") end
  local headers = { ["Content-Length"] = "2", ["X-App"] = answer.allowed and "1" or nil }
  for _, header in ipairs(answer.headers) do headers[header[1]] = header[2] end
  if answer.body then headers["Content-Type"] = answer.content_type end
  return answer.status, headers
end

local function serve_nginx()
  local status, headers = check(ngx.var.uri, ngx.var.http_x_attributes)
  ngx.status = status
  for name, value in pairs(headers) do ngx.header[name] = value end
  ngx.print("ok")
end

---@param applet table
local function serve_haproxy(applet)
  local status, headers = check(applet.path, applet.headers["x-attributes"][0])
  applet:set_status(status)
  for name, value in pairs(headers) do applet:add_header(name, value) end
  applet:start_response()
  applet:send("ok")
end

if ngx then return { announce = announce, serve = serve_nginx } end
core.register_service("application", "http", serve_haproxy)
-- Unlike a service, an action is aborted if its caller disconnects.
core.register_action("check", { "http-req" }, function(txn) check(txn.f:path(), txn.f:req_fhdr("x-attributes")) end)
core.register_task(announce)
