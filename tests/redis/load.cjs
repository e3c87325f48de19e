// Counts until its input ends. usage: load.cjs CLIENT MODE PORT... Prints each count, or `error`.
const Redis = require('ioredis')
const [name, mode, ...ports] = process.argv.slice(2)
const nodes = ports.map((port) => ({ host: '127.0.0.1', port: Number(port) }))

async function main() {
  const client =
    name === 'node-redis' ? require('redis').createCluster({ rootNodes: nodes.map((socket) => ({ socket })) })
    : mode === 'cluster' ? new Redis.Cluster(nodes)
    : new Redis({ sentinels: nodes, name: 'mymaster' })
  client.on('error', () => {})
  if (name === 'node-redis') await client.connect()
  const pause = () => new Promise((resolve) => setTimeout(resolve, 10, 'error'))
  for (;;) console.log(String(await client.incr(`${name}, ${mode}`).catch(pause)))
}

process.stdin.resume().on('end', () => process.exit())
main()
