// Limiters from npm. ../limiters.py says what a caller reads and prints.
const { promisify } = require('node:util')
const { pathToFileURL } = require('node:url')

const quiet = (client) => client.on('error', () => {})
const ioredis = (port, options) => quiet(new (require('ioredis'))(port, '127.0.0.1', options))
const nodeRedis = (port, RESP) => quiet(require('redis').createClient({ url: `redis://127.0.0.1:${port}`, RESP })).connect()
const nodeRedis3 = (port) => quiet(require('redis3').createClient(port, '127.0.0.1'))

const rolling = (connect) => async (port, key, limit, seconds) => {
  const { RedisRateLimiter } = require('rolling-rate-limiter')
  const limiter = new RedisRateLimiter({ client: await connect(port), namespace: 'r', interval: seconds * 1000, maxInInterval: limit })
  return () => limiter.limitWithInfo(key).then((info) => !info.blocked && info.actionsRemaining)
}

const flexible = (options) => async (port, key, points, duration) => {
  const { RateLimiterRedis } = require('rate-limiter-flexible')
  const limiter = new RateLimiterRedis({ storeClient: await nodeRedis(port, 3), useRedisPackage: true, points, duration, ...options })
  return () => limiter.consume(key).then((state) => state.remainingPoints, (why) => why instanceof Error && Promise.reject(why))
}

const setups = {
  'async-ratelimiter (racy)': (port, id, max, seconds) => {
    const limiter = new (require('async-ratelimiter'))({ db: ioredis(port), max, duration: seconds * 1000 })
    return () => limiter.get({ id }).then(({ remaining }) => remaining > 0 && remaining)
  },
  'ratelimiter (racy)': (port, id, max, seconds) => {
    const limiter = new (require('ratelimiter'))({ db: ioredis(port, { protocol: 2 }), id, max, duration: seconds * 1000 })
    return () => promisify(limiter.get).call(limiter).then(({ remaining }) => remaining > 0 && remaining)
  },
  'rolling-rate-limiter, ioredis': rolling(ioredis),
  'rolling-rate-limiter, node-redis': rolling((port) => nodeRedis(port, 3)),
  'redis-gcra': (port, key, limit, seconds) => {
    const limiter = require('redis-gcra')({ redis: ioredis(port, { db: 3 }), burst: limit, rate: limit, period: seconds * 1000 })
    return () => limiter.limit({ key }).then(({ limited }) => !limited)
  },
  'ratelimit.js': (port, key, limit, interval) => {
    const limiter = new (require('ratelimit.js').RateLimit)(nodeRedis3(port), [{ interval, limit }])
    return () => promisify(limiter.incr).call(limiter, key).then((limited) => !limited)
  },
  'redis-bucket': (port, key, burst, seconds) => {
    const limiter = require('redis-bucket').create({ client: nodeRedis3(port), rate: { burst, flow: burst / seconds } })
    return () => limiter(key).then(({ allow, free }) => allow && Math.round(free))
  },
  'redis-rate-limiter': (port, key, limit, window) => {
    const limiter = require('redis-rate-limiter').create({ redis: nodeRedis3(port), key: () => key, limit, window })
    return () => promisify(limiter)({}).then(({ over, current }) => !over && current)
  },
  'sliding-window-rate-limiter (racy)': async (port, key, limit, seconds) => {
    const entry = `${process.env.NODE_PATH}/sliding-window-rate-limiter/lib/sliding-window-rate-limiter.js`
    const { SlidingWindowRateLimiter } = await import(pathToFileURL(entry))
    const limiter = SlidingWindowRateLimiter.createLimiter({ redis: ioredis(port), interval: seconds * 1000 })
    return () => limiter.reserve(key, limit).then(({ token, usage }) => Boolean(token) && usage)
  },
  'redis-semaphore': (port, key, limit, seconds) => {
    const [client, options] = [ioredis(port), { lockTimeout: seconds * 1000, refreshInterval: 0, acquireAttemptsLimit: 1, retryInterval: 0 }]
    return () => new (require('redis-semaphore').Semaphore)(client, key, limit, options).tryAcquire()
  },
  'rate-limiter-flexible': flexible({}),
  'rate-limiter-flexible, customIncrTtlLuaScript': flexible({
    customIncrTtlLuaScript: `local used = redis.call('INCRBY', KEYS[1], ARGV[1])
      redis.call('EXPIRE', KEYS[1], ARGV[2], 'NX')
      return { used, redis.call('PTTL', KEYS[1]) }`,
  }),
}

async function main() {
  const limiters = {}
  console.log(JSON.stringify(Object.keys(setups)))
  for await (const line of require('node:readline').createInterface({ input: process.stdin })) {
    const [name, port, key, limit, seconds, requests] = JSON.parse(line)
    const answer = async () => (await (limiters[[name, port, key]] ??= setups[name](port, key, limit, seconds)))()
    const answers = []
    while (answers.length < requests) answers.push(await answer().catch(String))
    console.log(JSON.stringify(answers))
  }
  process.exit()
}

main()
