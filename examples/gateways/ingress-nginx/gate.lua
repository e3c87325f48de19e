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
  socket = function() return ngx.socket.tcp() end,
}

---@return table<string, string>
local function attributes()
  return {
    method = ngx.req.get_method(),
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

local warned_apis = {}

-- A location has one handler for the end of a request, and the controller uses it.
---@param api string
local function warn_of_missing_end(api)
  if warned_apis[api] then return end
  warned_apis[api] = true
  ngx.log(ngx.WARN, "tollkeeper: the API ", api, " needs reports or releases, which ingress-nginx does not send")
end

-- A plain return would count as a login under `satisfy: any`, and let the request skip authentication.
local function pass()
  return ngx.exit(ngx.DECLINED)
end

---@param api string is empty if the Ingress is not limited
function gate.check(api)
  if api == "" then return pass() end

  local answer = client:check(api, attributes())
  if answer.failed then ngx.log(ngx.ERR, "tollkeeper: ", answer.failed) end
  if answer.report or answer.permit then warn_of_missing_end(api) end

  for _, header in ipairs(answer.headers) do ngx.header[header[1]] = header[2] end
  if answer.allowed then return pass() end

  if answer.body then ngx.header["Content-Type"] = answer.content_type end
  ngx.status = answer.status
  ngx.print(answer.body or "")
  return ngx.exit(answer.status)
end

return gate
