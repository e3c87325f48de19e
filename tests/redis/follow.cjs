// Increments the keys on each line of input, and prints the first count or error. usage: follow.cjs LIBRARY MODE PORT...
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

// The ways to send a line's keys. A line without the name of a way has one key.
const send = {
  pipeline: async (client, keys) => {
    const results = await client.pipeline(keys.map((key) => ['incr', key])).exec()
    for (const [error] of results) if (error) throw error
    return results[0][1]
  },
  execAsPipeline: async (client, [key]) => (await client.multi().incr(key).execAsPipeline())[0],
  concurrent: async (client, keys) => (await Promise.all(keys.map((key) => client.incr(key))))[0],
}

async function main() {
  const client = create[`${library} ${mode}`](require(library === 'ioredis' ? 'ioredis' : 'redis'))
  client.on('error', () => {})
  if (library === 'node-redis') await client.connect()
  for await (const line of require('node:readline').createInterface(process.stdin)) {
    const [first, ...keys] = line.split('\t')
    const count = keys.length ? send[first](client, keys) : client.incr(first)
    console.log(String(await count.catch((error) => `error: ${error.message}`)))
  }
  process.exit()
}

main()
