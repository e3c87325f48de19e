// Increments each key that it reads from a line of input. usage: follow.cjs LIBRARY MODE PORT... Prints each count or error.
const [library, mode, ...ports] = process.argv.slice(2)
const nodes = ports.map((port) => ({ host: '127.0.0.1', port: Number(port) }))

const create = {
  'ioredis cluster': (Redis) => new Redis.Cluster(nodes),
  'ioredis sentinel': (Redis) => new Redis({ sentinels: nodes, name: 'mymaster' }),
  'ioredis fixed': (Redis) => new Redis(nodes[0]),
  'node-redis cluster': (redis) => redis.createCluster({ rootNodes: nodes.map((socket) => ({ socket })) }),
  'node-redis sentinel': (redis) => redis.createSentinel({ sentinelRootNodes: nodes, name: 'mymaster' }),
  'node-redis fixed': (redis) => redis.createClient({ socket: nodes[0] }),
}

async function main() {
  const client = create[`${library} ${mode}`](require(library === 'ioredis' ? 'ioredis' : 'redis'))
  client.on('error', () => {})
  if (library === 'node-redis') await client.connect()
  for await (const key of require('node:readline').createInterface(process.stdin)) {
    console.log(String(await client.incr(key).catch((error) => `error: ${error.message}`)))
  }
  process.exit()
}

main()
