# Values for the Helm chart of ingress-nginx. docs/guides/ingress-nginx.md has the commands.
controller:
  # These are keys of the controller's ConfigMap, so `allow-snippet-annotations` can stay off.
  config:
    # NAMESPACE/NAME can have 317 characters, and the default size fits only 46.
    map-hash-bucket-size: "512"
    http-snippet: |
      # The Ingresses to limit, and the API of each.
      map "$namespace/$ingress_name" $toll_api {
        default/media media;
      }
      # Uncomment the pattern to report a redirect to the login form as a failure: see docs/guides/reports.md.
      map $upstream_http_location $toll_redirect_status {
        # "~/login([?;]|$)" 401;
        default "";
      }
      # These handlers run where the controller has none, such as for custom error pages.
      header_filter_by_lua_block { require("tollkeeper.gate").set_headers() }
      log_by_lua_block { require("tollkeeper.gate").finish() }
      # Each report or release runs in a timer. nginx drops timers beyond these limits, including the controller's.
      lua_max_running_timers 4096;
      lua_max_pending_timers 4096;
      lua_ssl_trusted_certificate /etc/nginx/tollkeeper/ca.crt;
      lua_ssl_protocols TLSv1.2 TLSv1.3;
    location-snippet: |
      access_by_lua_block { require("tollkeeper.gate").check(ngx.var.toll_api) }
  extraVolumes:
  - { name: tollkeeper-lua, configMap: { name: tollkeeper-lua } }
  - { name: tollkeeper-tls, secret: { secretName: tollkeeper-client-gateway } }
  extraVolumeMounts:
  - { name: tollkeeper-lua, mountPath: /etc/nginx/lua/tollkeeper, readOnly: true }
  - { name: tollkeeper-tls, mountPath: /etc/nginx/tollkeeper, readOnly: true }
