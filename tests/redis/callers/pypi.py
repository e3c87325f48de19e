"""Limiters from PyPI. ../limiters.py says what a caller reads and prints."""
import asyncio
import datetime
import functools
import json
import sys
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import asyncio_redis_rate_limit
import django.conf
import limits
import pyrate_limiter
import ratelimit.backends.redis
import ratelimit.backends.slidingredis
import redbucket
import redis.asyncio
import redis_rate_limit
import rush.exceptions
import rush.limiters.periodic
import rush.limiters.redis_gcra
import rush.quota
import rush.stores.redis
import rush.throttle
import throttled
import walrus
from django.core.cache import caches
from django.core.cache.backends.redis import RedisCache as DjangoCache
from django.http import HttpRequest
from django_ratelimit.core import get_usage
from django_redis.cache import RedisCache

Ask = Callable[[], bool | int]
django.conf.settings.configure(DJANGO_REDIS_IGNORE_EXCEPTIONS=True)
wait = asyncio.new_event_loop().run_until_complete


def client(url: str, protocol: int = 2) -> redis.Redis:
    return redis.Redis.from_url(url, protocol=protocol, socket_timeout=60)


def passes(attempt: Callable[[], object], denial: type[Exception]) -> bool:
    try:
        attempt()
    except denial:
        return False
    return True


def django_ratelimit(backend: type, url: str, key: str, limit: int, seconds: int) -> Ask:
    cache = backend(url, {})

    def ask() -> bool | int:
        caches["default"] = cache
        usage = get_usage(HttpRequest(), group=key, key=lambda *_: key, rate=f"{limit}/{seconds}s", increment=True)
        return not usage["should_limit"] and usage["count"]
    return ask


def rest_framework(url: str, key: str, limit: int, seconds: int) -> Ask:
    # This import reads the settings.
    from rest_framework.throttling import SimpleRateThrottle

    class Throttle(SimpleRateThrottle):  # type: ignore[misc]
        cache, rate = RedisCache(url + "/1", {}), f"{limit}/day"

        def get_cache_key(self, *_: object) -> str:
            return key

    throttle = Throttle()
    throttle.duration = seconds
    return lambda: throttle.allow_request(None, None) and len(throttle.history)


def moving_window(url: str, key: str, limit: int, seconds: int) -> Ask:
    limiter = limits.strategies.MovingWindowRateLimiter(limits.storage.storage_from_string(url + "/2"))
    rate = limits.RateLimitItemPerSecond(limit, seconds)
    return lambda: limiter.hit(rate, key) and limiter.get_window_stats(rate, key).remaining


def pyrate(kind: str, url: str, key: str, limit: int, seconds: int) -> Ask:
    rates, clock = [pyrate_limiter.Rate(limit, seconds * 1000)], pyrate_limiter.WallClock()
    if kind == "log":
        bucket = pyrate_limiter.RedisBucket.init(rates, client(url, 3), key)
    else:
        bucket = pyrate_limiter.StateBucket(rates, store=pyrate_limiter.RedisStateStore(client(url, 3), key))
    return lambda: bucket.put(pyrate_limiter.RateItem(uuid.uuid4().hex, clock.now()))


def throttled_py(kind: str, url: str, key: str, limit: int, seconds: int) -> Ask:
    quota = throttled.per_duration(datetime.timedelta(seconds=seconds), limit)
    throttle = throttled.Throttled(using=kind, quota=quota, store=throttled.RedisStore(server=url))
    return lambda: not throttle.limit(key).limited


def rush_with(kind: type, url: str, key: str, limit: int, seconds: int) -> Ask:
    quota = rush.quota.Quota(datetime.timedelta(seconds=seconds), limit)
    throttle = rush.throttle.Throttle(rate=quota, limiter=kind(store=rush.stores.redis.RedisStore(url)))

    def ask() -> bool:
        # It leaves it to the application to try again when another caller was faster.
        for _ in range(100):
            try:
                return not throttle.check(key, 1).limited
            except rush.exceptions.AtomicOperationError:
                pass
        raise TimeoutError("WATCH has failed 100 times")
    return ask


def redbucket_with(kind: type, codec: str, url: str, key: str, limit: int, seconds: int) -> Ask:
    limiter = kind(client(url), codec=codec)
    limiter.configure(user=redbucket.RateLimit(redbucket.Zone("user", limit / seconds, seconds), burst=limit - 1))
    return lambda: limiter.request(user=key).accepted


def asgi(kind: type, url: str, key: str, limit: int, seconds: int) -> Ask:
    backend = kind(redis.asyncio.Redis.from_url(url, socket_timeout=60))
    rule = ratelimit.Rule(month=limit) if seconds > 60 else ratelimit.Rule(second=limit)
    return lambda: not wait(backend.retry_after("/", key, rule))


def asyncio_limit(url: str, key: str, limit: int, seconds: int) -> Ask:
    rate = asyncio_redis_rate_limit.RateSpec(limit, seconds)
    limiter = asyncio_redis_rate_limit.RateLimiter(key, rate, redis.asyncio.Redis.from_url(url, socket_timeout=60), cache_prefix="a")
    return lambda: passes(lambda: wait(limiter.__aenter__()), asyncio_redis_rate_limit.RateLimitError)


def python_redis_limit(url: str, key: str, limit: int, seconds: int) -> Ask:
    limiter = redis_rate_limit.RateLimit("api", key, limit, seconds, client(url).connection_pool)
    return lambda: passes(limiter.increment_usage, redis_rate_limit.TooManyRequests) and limiter.get_usage()


def walrus_with(method: str, url: str, key: str, limit: int, seconds: int) -> Ask:
    limiter = getattr(walrus.Database(connection_pool=client(url).connection_pool), method)("api", limit, seconds)
    return lambda: not limiter.limit(key)


def own(file: str, url: str, key: str, limit: int, seconds: int) -> Ask:
    connection = client(url, 3)
    script = connection.register_script((Path(__file__).parent.parent / file).read_text())

    def ask() -> bool | int:
        arguments: list[Any] = [limit, limit / seconds, 1] if file == "bucket.lua" else [limit, seconds * 1000, uuid.uuid4().hex]
        # A pipeline sends SCRIPT EXISTS, loads what is missing, and calls the script in MULTI.
        allowed, remaining, *_ = script([key], arguments, connection.pipeline()).execute()[0]
        return bool(allowed) and int(remaining)
    return ask


SETUPS: dict[str, tuple[Any, ...]] = {
    "django-ratelimit, django-redis": (django_ratelimit, RedisCache),
    "django-ratelimit, Django's Redis cache": (django_ratelimit, DjangoCache),
    "Django REST framework, django-redis (racy)": (rest_framework,),
    "limits, moving window": (moving_window,),
    # Its script counts only entries up to the caller's time, and so misses those of a caller that overtook it.
    "pyrate-limiter, log (racy)": (pyrate, "log"),
    "pyrate-limiter, GCRA": (pyrate, "gcra"),
    **{f"throttled-py, {kind}": (throttled_py, kind)
       for kind in ("fixed_window", "sliding_window", "token_bucket", "leaking_bucket", "gcra")},
    "rush, WATCH": (rush_with, rush.limiters.periodic.PeriodicLimiter),
    "rush, GCRA": (rush_with, rush.limiters.redis_gcra.GenericCellRatelimiter),
    "redbucket, struct": (redbucket_with, redbucket.RedisScriptRateLimiter, "struct"),
    "redbucket, cjson": (redbucket_with, redbucket.RedisScriptRateLimiter, "json"),
    "redbucket, WATCH": (redbucket_with, redbucket.RedisTransactionalRateLimiter, "struct"),
    "asgi-ratelimit, fixed": (asgi, ratelimit.backends.redis.RedisBackend),
    "asgi-ratelimit, sliding (racy)": (asgi, ratelimit.backends.slidingredis.SlidingRedisBackend),
    "asyncio-redis-rate-limit": (asyncio_limit,),
    "python-redis-rate-limit": (python_redis_limit,),
    "walrus, commands (racy)": (walrus_with, "rate_limit"),
    "walrus, script": (walrus_with, "rate_limit_lua"),
    "bucket.lua, redis-py": (own, "bucket.lua"),
    "log.lua, redis-py": (own, "log.lua"),
}


@functools.cache
def limiter(name: str, port: int, *quota: object) -> Ask:
    make, *options = SETUPS[name]
    ask: Ask = make(*options, f"redis://127.0.0.1:{port}", *quota)
    return ask


def answer(*setup: object) -> bool | int | str:
    try:
        return limiter(*setup)()
    except Exception as error:  # noqa: BLE001 - the check reports whatever the application would see
        return f"{type(error).__name__}: {error.__cause__ or error}"


print(json.dumps(list(SETUPS)), flush=True)
for line in sys.stdin:
    *setup, requests = json.loads(line)
    print(json.dumps([answer(*setup) for _ in range(requests)]), flush=True)
