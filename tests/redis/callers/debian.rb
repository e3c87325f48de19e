# rack-attack. ../limiters.py says what a caller reads and prints.
require 'json'
require 'active_support'
require 'active_support/cache/redis_cache_store'
require 'rack/attack'

Redis.silence_deprecations = true
RAILS = ->(url) { ActiveSupport::Cache::RedisCacheStore.new(url: "#{url}/1", connect_timeout: 60, read_timeout: 60) }
SETUPS = {
  "rack-attack, Rails' cache (racy)" => RAILS,
  'rack-attack, redis-rb' => ->(url) { Redis.new(url: url, timeout: 60) }
}.freeze

app = Rack::MockRequest.new(Rack::Attack.new(->(env) { [200, {}, [env['rack.attack.throttle_data']['api'][:count].to_s]] }))
stores = {}
$stdout.sync = true
puts JSON.generate(SETUPS.keys)
$stdin.each_line do |line|
  name, port, key, limit, seconds, requests = JSON.parse(line)
  Rack::Attack.cache.store = stores[[name, port]] ||= SETUPS[name].call("redis://127.0.0.1:#{port}")
  Rack::Attack.throttle('api', limit: limit, period: seconds) { key }
  answers = Array.new(requests) do
    response = app.get('/')
    response.status != 429 && Integer(response.body)
  rescue StandardError => e
    e.inspect
  end
  puts JSON.generate(answers)
end
