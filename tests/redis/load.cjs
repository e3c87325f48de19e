// Counts until its input ends. usage: load.cjs CLIENT MODE INCR|bucket.lua PORT... Prints each count, or `error`.
const Redis = require('ioredis')
const [name, mode, how, ...ports] = process.argv.slice(2)
const nodes = ports.map((port) => ({ host: '127.0.0.1', port: Number(port) }))

async function main() {
  const client =
    name === 'node-redis' ? require('redis').createCluster({ rootNodes: nodes.map((socket) => ({ socket })) })
    : mode === 'cluster' ? new Redis.Cluster(nodes)
    : new Redis({ sentinels: nodes, name: 'mymaster' })
  client.on('error', () => {})
  if (name === 'node-redis') await client.connect()
  const pause = () => new Promise((resolve) => setTimeout(resolve, 10, 'error'))
  const key = `${name}, ${mode}, ${how}`
  if (how !== 'INCR') client.defineCommand('take', { numberOfKeys: 1, lua: require('node:fs').readFileSync(`${__dirname}/${how}`, 'utf8') })
  const count = () => (how === 'INCR' ? client.incr(key) : client.take(key, 1e9, 1000, 1).then((reply) => reply[2]))
  for (;;) console.log(String(await count().catch(pause)))
}

process.stdin.resume().on('end', () => process.exit())
main()
