// Small applications with real limiters. usage: apps.cjs PORT. Prints what their clients see, as JSON.
const Redis = require('ioredis')
const port = Number(process.argv[2])
const seen = {}

async function ask(name, request) {
  seen[name] = []
  for (let index = 0; index < 30; index++) seen[name].push(await request(name + (index % 3), index))
}

const over = (server) => async (user) => {
  const response = await fetch(`http://127.0.0.1:${server.address().port}`, { headers: { user } })
  return { status: response.status, body: await response.text(), ...Object.fromEntries(response.headers) }
}

async function main() {
  const ioredis = new Redis(port, '127.0.0.1')
  const nodeRedis = await require('redis').createClient({ url: `redis://127.0.0.1:${port}` }).connect()
  const keyGenerator = (request) => request.headers.user
  for (const [name, storeClient] of [['ioredis', ioredis], ['node-redis', nodeRedis]]) {
    const useRedisPackage = storeClient === nodeRedis
    const sendCommand = (...words) => (useRedisPackage ? nodeRedis.sendCommand(words) : ioredis.call(...words))
    const store = new (require('rate-limit-redis').RedisStore)({ sendCommand })
    const options = { windowMs: 3600_000, limit: 5, standardHeaders: true, keyGenerator, store }
    const app = require('express')().use(require('express-rate-limit').rateLimit(options), (_, to) => to.send('ok'))
    const server = app.listen(0, '127.0.0.1')
    await require('events').once(server, 'listening')
    await ask(`express, ${name}`, over(server))

    const { RateLimiterRedis } = require('rate-limiter-flexible')
    const limiter = new RateLimiterRedis({ storeClient, useRedisPackage, points: 5, duration: 3600, blockDuration: 7200 })
    const shown = (status) => (of) => ({ status, used: of.consumedPoints, reset: of.msBeforeNext / 1000 })
    await ask(`rate-limiter-flexible, ${name}`, async (user, index) => {
      if (index % 7 === 6) await limiter[['reward', 'penalty', 'get', 'delete'][index % 4]](user)
      return limiter.consume(user).then(shown(200), shown(429))
    })
  }
  const fastify = require('fastify')()
  await fastify.register(require('@fastify/rate-limit'), { redis: ioredis, max: 5, timeWindow: 3600_000, keyGenerator })
  await fastify.get('/', async () => 'ok').listen({ host: '127.0.0.1', port: 0 })
  // Ignore Fastify's body: it has the time to wait, which differs between runs.
  await ask('fastify', async (user) => ({ ...(await over(fastify.server)(user)), body: '', 'content-length': '' }))

  const storage = new (require('@nest-lab/throttler-storage-redis').ThrottlerStorageRedisService)(ioredis)
  await ask('nestjs storage', async (user) => {
    const of = await storage.increment(user, 3600_000, 5, 7200_000, 'default')
    return { status: of.isBlocked ? 429 : 200, used: of.totalHits, reset: of.timeToExpire, retry: of.timeToBlockExpire }
  })
  process.stdout.write(JSON.stringify(seen), () => process.exit())
}

main()
