# Values for the Helm chart of ingress-nginx. docs/guides/ingress-nginx.md has the commands.
controller:
  # These are keys of the controller's ConfigMap, so `allow-snippet-annotations` can stay off.
  config:
    http-snippet: |
      # The Ingresses to limit, and the API of each.
      map "$namespace/$ingress_name" $toll_api {
        default/media media;
      }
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
