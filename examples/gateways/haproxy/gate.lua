-- The HAProxy integration: sends a request's attributes to Tollkeeper, and the response to the client.

local tollkeeper = require "tollkeeper"

-- HAProxy closes a Lua socket when its request ends, so each check opens a new connection.
local client = tollkeeper.new {
  -- Each `proxy` is a `listen` section of haproxy.cfg, which forwards to a node and adds TLS.
  nodes = {
    { proxy = "node-1", host = "127.0.74.1", port = 8079 },
    { proxy = "node-2", host = "127.0.74.2", port = 8079 },
    { proxy = "node-3", host = "127.0.74.3", port = 8079 },
  },
  -- HAProxy's health checks find the leader.
  prefer_leader = false,
  timeout = 1000, seconds = true,
  -- Respond with 500 to a wrong API name, token or permission, instead of failing open.
  fail_on_setup_error = true,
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
      local probe = core.backends.leader.servers[node.proxy]
      if probe and probe:get_stats().status == "UP" and not client.alone then client.current = index end
    end
  end
end)

-- Whether the client has ever reached one of HAProxy's own listeners. They accept connections even in an outage.
---@return boolean
local function has_reached_a_proxy()
  for _, node in ipairs(client.nodes or {}) do
    local proxy = core.proxies[node.proxy]
    if not node.proxy or proxy and proxy:get_stats().stot > 0 then return true end
  end
  return not client.nodes
end

-- All values of a header. HAProxy indexes them from 0.
local function joined(lines)
  return lines and table.concat(lines, ",", 0, #lines)
end

-- The requests that await a report or a release, by the key in `txn.toll_request`. An action and a filter share no
-- other state.
local unfinished = {}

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
  if answer.failed and client.fail_on_setup_error and not has_reached_a_proxy() then
    core.Alert("tollkeeper: the `nodes` in gate.lua must match the `bind` lines of HAProxy's `listen` sections")
    return txn:done(txn:reply { status = 500 })
  end
  if answer.allowed then
    txn:set_var("txn.allowed", true)
    txn:set_priv(answer.headers)
    for _, header in ipairs(answer.headers) do
      if header[2] ~= "" then txn:set_var("txn.toll_header_" .. header[1]:lower():gsub("%W", "_"), header[2]) end
    end
    local key = txn:get_var("txn.toll_request")
    if not key then return core.Alert("tollkeeper: add `filter lua.toll_finish` to the frontend") end
    if answer.report or answer.permit then
      unfinished[key] = { api = api, report = answer.report and values, permit = answer.permit }
    end
    return
  end
  local status, denial_headers, body = tollkeeper.denial(answer, {
    method = values.method, http_major = txn.f:fc_http_major(), content_type = joined(headers["content-type"]),
  })
  local reply = txn:reply { status = status, body = body }
  for _, header in ipairs(denial_headers) do
    if header[2] ~= "" then reply:add_header(header[1], header[2]) end
  end
  txn:done(reply)
end, 1)

-- The policy's headers replace those of the upstream server.
core.register_action("toll_answered", { "http-res" }, function(txn)
  txn:set_var("txn.toll_answered", true)
  for _, header in ipairs(txn:get_priv() or {}) do
    if header[2] ~= "" then txn.http:res_set_header(header[1], header[2]) end
  end
end)

-- Some policies count response statuses, such as failed logins, and some issue permits. Only a filter learns that a
-- request has ended, also if the upstream server is down or the client disconnects.
local Finish = { id = "tollkeeper", flags = filter.FLT_CFG_FL_HTX }
Finish.__index = Finish

function Finish:new() return setmetatable({}, Finish) end

function Finish:start_analyze(txn, channel)
  -- The address of this filter instance is unique until the request ends.
  if not channel:is_resp() then txn:set_var("txn.toll_request", tostring(self)) end
end

-- A WebSocket would end at its handshake, unless a filter asks for the data that follows.
function Finish:http_headers(_, message)
  if unfinished[tostring(self)] and message:get_headers().upgrade then
    filter.register_data_filter(self, message.channel)
  end
end

function Finish:end_analyze(txn)
  local request = unfinished[tostring(self)]
  if not request then return end
  unfinished[tostring(self)] = nil
  if request.report then
    -- If the client disconnects before the response, there is no status, or HAProxy's own 400.
    local status = txn:get_var("txn.toll_status")
    if not status or status == 400 and not txn:get_var("txn.toll_answered") then status = 499 end
    request.report.status = tollkeeper.reported_status(status, txn:get_var("txn.toll_grpc_status"))
  end
  -- A filter cannot wait for Tollkeeper, so a task does.
  core.register_task(function()
    if request.report then
      local done, why = client:report(request.api, request.report)
      if not done then core.Alert("tollkeeper: no report: " .. why) end
    end
    if request.permit then
      local done, why = client:release(request.permit)
      if not done then core.Alert("tollkeeper: no release: " .. why) end
    end
  end)
end

core.register_filter("toll_finish", Finish, function(class) return class end)
