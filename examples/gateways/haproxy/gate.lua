-- The HAProxy integration: sends a request's attributes to Tollkeeper, and the response to the client.

local tollkeeper = require "tollkeeper"

-- HAProxy closes a Lua socket when its request ends, so each check opens a new connection.
local client = tollkeeper.new {
  -- haproxy.cfg proxies these sockets to the nodes, and adds TLS.
  nodes = { { host = "unix@node-1.sock" }, { host = "unix@node-2.sock" }, { host = "unix@node-3.sock" } },
  timeout = 1000, seconds = true,
  socket = function() return core.tcp() end,
}

-- Prepare the handle at startup, so that `when_unavailable` is known if Tollkeeper becomes unreachable.
core.register_task(function()
  while not client:warm("media") do core.msleep(1000) end
end)

-- Checks go to the leader first. While the client gets local fallback decisions, it finds a healthy node itself.
core.register_task(function()
  while true do
    core.msleep(500)
    for index, node in ipairs(client.nodes or {}) do
      local probe = core.backends.leader.servers[node.host:match("node%-%d+")]
      if probe and probe:get_stats().status == "UP" and not client.alone then client.current = index end
    end
  end
end)

-- All values of a header. HAProxy indexes them from 0.
local function joined(lines)
  return lines and table.concat(lines, ",", 0, #lines)
end

core.register_action("toll_check", { "http-req" }, function(txn, api)
  local headers = txn.http:req_get_headers()
  local values = {
    method = txn.f:method(),
    path = txn.f:pathq(),
    -- Your authentication must identify the client. Here it sets a header.
    team = txn:get_var("txn.team"),
    ip = txn.f:src(),
    -- For policies that derive attributes from these values. Remove any such attribute above.
    ["@query"] = (txn.f:pathq() or ""):match("%?(.*)"),
    ["@host"] = joined(headers.host),
    ["@cookie"] = joined(headers.cookie),
    ["@authorization"] = joined(headers.authorization),
  }
  local answer = client:check(api, values)
  if answer.failed then core.Alert("tollkeeper: " .. answer.failed) end
  if answer.allowed then
    txn:set_var("txn.allowed", true)
    txn:set_priv { api = api, headers = answer.headers, report = answer.report and values, permit = answer.permit }
    return
  end
  local reply = txn:reply { status = answer.status, body = answer.body or "" }
  for _, header in ipairs(answer.headers) do reply:add_header(header[1], header[2]) end
  if answer.body then reply:add_header("Content-Type", answer.content_type) end
  txn:done(reply)
end, 1)

core.register_action("toll_answered", { "http-res" }, function(txn)
  local passed = txn:get_priv()
  if not passed then return end
  for _, header in ipairs(passed.headers) do txn.http:res_set_header(header[1], header[2]) end
  -- Some policies count response statuses, such as failed logins, and some issue permits. The
  -- client waits for neither. HAProxy does not tell Lua when the body has ended.
  if not (passed.report or passed.permit) then return end
  if passed.report then passed.report.status = txn.f:status() end
  local function expect(done, why)
    if not done then core.Alert("tollkeeper: " .. why) end
  end
  core.register_task(function()
    if passed.report then expect(client:report(passed.api, passed.report)) end
    if passed.permit then expect(client:release(passed.permit)) end
  end)
end)
