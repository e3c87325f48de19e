-- The ingress-nginx integration: sends a request's attributes to Tollkeeper, and the response to the client.

local tollkeeper = require("tollkeeper.tollkeeper")

local gate = {}

local client = tollkeeper.new {
  -- The release `tollkeeper` in the namespace `ingress-nginx`. nginx resolves only fully qualified names.
  nodes = {
    { host = "tollkeeper-0.tollkeeper-nodes.ingress-nginx.svc.cluster.local", port = 7440 },
    { host = "tollkeeper-1.tollkeeper-nodes.ingress-nginx.svc.cluster.local", port = 7440 },
    { host = "tollkeeper-2.tollkeeper-nodes.ingress-nginx.svc.cluster.local", port = 7440 },
  },
  tls = { name = "tollkeeper", directory = "/etc/nginx/tollkeeper" },
  timeout = 1000,
  -- Respond with 500 to a wrong API name, token or permission, instead of failing open.
  fail_on_setup_error = true,
  socket = function() return ngx.socket.tcp() end,
}

---@return table<string, string>
local function attributes()
  return {
    -- The request line keeps the client's method, which an error page changes to GET.
    method = ngx.var.request:match("^%S+"),
    path = ngx.var.request_uri,
    -- Your authentication must identify the client. Here it sets a header.
    team = ngx.var.http_x_team,
    request_id = ngx.var.req_id,
    ip = ngx.var.remote_addr,
    -- For policies that derive attributes from these values. Remove any such attribute above.
    ["@query"] = ngx.var.request_uri:match("%?(.*)"),
    ["@host"] = ngx.var.best_http_host,
    ["@cookie"] = ngx.var.http_cookie,
    ["@authorization"] = ngx.var.http_authorization,
  }
end

-- A location has one handler per phase, and the controller's handlers take the header filter and log phases. So the
-- functions that those handlers call are wrapped.
---@param module_name string
---@param function_name string
---@param hook fun()
local function call_before(module_name, function_name, hook)
  local module = require(module_name)
  local original = assert(module[function_name], "this controller has no " .. module_name .. "." .. function_name)
  module[function_name] = function(...)
    hook()
    return original(...)
  end
end

call_before("lua_ingress", "header", tollkeeper.nginx.set_headers)
call_before("balancer", "log", tollkeeper.nginx.finish)
-- If metrics are enabled, the location of a custom error page calls only this function.
call_before("monitor", "call", tollkeeper.nginx.finish)

-- For the locations in which the controller has no handlers. See values.yaml.
gate.set_headers, gate.finish = tollkeeper.nginx.set_headers, tollkeeper.nginx.finish

---@param api string is empty if the Ingress is not limited
function gate.check(api)
  -- A plain return would count as a login under `satisfy: any`, and let the request skip authentication.
  if api == "" then return ngx.exit(ngx.DECLINED) end
  return tollkeeper.nginx.check(client, api, attributes())
end

return gate
