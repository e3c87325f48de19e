"""Traefik with its rateLimit middleware."""
import json
from urllib.request import urlopen

from servers import *


def start(ports, average, burst):
    """Returns its URL. It limits by the header `user`, to `average` requests an hour."""
    port = free_port()
    limit = {"average": average, "period": "1h", "burst": burst, "sourceCriterion": {"requestHeaderName": "user"},
             "redis": {"endpoints": [f"127.0.0.1:{of}" for of in ports]}}
    routers = {"all": {"rule": "Path(`/`)", "service": "ping@internal", "middlewares": ["limit"]},
               "ready": {"rule": "Path(`/ready`)", "service": "ping@internal"}}
    file = TEMP / f"{port}.yml"
    file.write_text(json.dumps({"http": {"routers": routers, "middlewares": {"limit": {"rateLimit": limit}}}}))
    spawn(TRAEFIK, f"--entrypoints.web.address=127.0.0.1:{port}", "--ping.manualrouting",
          f"--providers.file.filename={file}", "--global.checknewversion=false", stderr=subprocess.DEVNULL)
    until("Traefik", lambda: urlopen(f"http://127.0.0.1:{port}/ready"))
    return f"http://127.0.0.1:{port}"
