require 'json'
require 'net/http'
require 'openssl'
require 'rack'

# Rack middleware that checks each request with Tollkeeper. The block returns the request's attributes.
class Tollkeeper
  MAX_CHECK_BYTES = 16 * 1024
  TIMEOUTS = { open_timeout: 2, read_timeout: 2, write_timeout: 2 }.freeze
  AMBIGUOUS_PATH = %r{\A(?!/)|\A//|/(\.|%2e){1,2}(/|\z)|[;#?\\]|%2f|%5c}i

  def initialize(app, &attributes)
    @app = app
    @attributes = attributes
    @api = ENV.fetch('TOLLKEEPER_API')
    @uri = URI("https://#{ENV.fetch('TOLLKEEPER_ADDRESS')}")
    @trust = OpenSSL::X509::Store.new.add_file(ENV.fetch('TOLLKEEPER_CA_FILE'))
    @headers = { 'authorization' => "Bearer #{ENV.fetch('TOLLKEEPER_TOKEN')}", 'content-type' => 'application/json' }
    @mode = ENV.fetch('TOLLKEEPER_FAIL')
    raise ArgumentError, 'TOLLKEEPER_FAIL must be open or closed' unless %w[open closed].include?(@mode)
    raise ArgumentError, 'TOLLKEEPER_ADDRESS must be HOST:PORT' if @uri.host.to_s.empty? || !@uri.path.empty?
  end

  def call(env)
    check = encode(Rack::Request.new(env))
    decision = check ? decide(check) : deny(400)
    limit_headers = decision.fetch('headers', {}).transform_keys(&:downcase)
    unless decision['decision'] == 'allow'
      limit_headers['content-type'] = decision['content_type'] || 'text/plain'
      return [decision['status'], limit_headers, env['REQUEST_METHOD'] == 'HEAD' ? [] : [decision['body'].to_s]]
    end
    sleep(decision['delay_ms'] / 1000.0) if decision['delay_ms']
    status, headers, body = @app.call(env)
    [status, limit_headers.merge(headers), body]
  end

  private

  # Returns the check as JSON, or nil for bad input.
  def encode(request)
    path = utf8(request.path)
    attributes = @attributes.call(request).compact.transform_values { |value| utf8(value) }
    return if ![path, *attributes.values].all?(&:valid_encoding?) || AMBIGUOUS_PATH.match?(path)

    check = JSON.generate({ api: @api, method: request.request_method, path:, attributes:, can_wait: true })
    check if check.bytesize <= MAX_CHECK_BYTES
  end

  def decide(check)
    response = connection.post('/v1/check', check, @headers)
    return unavailable("status #{response.code}") if %w[502 503 504].include?(response.code)

    reply = JSON.parse(response.body)
    warn "tollkeeper: #{reply['error']}" if reply['error']
    warn 'tollkeeper: permits and reports are not supported' if reply['permit'] || response['x-toll-report']
    return reply if response.code == '200'

    deny(reply.dig('error', 'code') == 'BAD_ATTRIBUTE' ? 400 : 500)
  rescue Timeout::Error, SystemCallError, SocketError, IOError => e
    unavailable(e.message)
  rescue OpenSSL::SSL::SSLError => e
    # OpenSSL uses one exception class for lost connections and certificate errors.
    return unavailable(e.message) if e.message.match?(/unexpected eof|SYSCALL/)

    warn "tollkeeper: #{e.message}"
    deny(500)
  end

  def connection
    Thread.current[:tollkeeper] ||=
      Net::HTTP.start(@uri.hostname, @uri.port, nil, use_ssl: true, cert_store: @trust, **TIMEOUTS)
  end

  def unavailable(reason)
    warn "tollkeeper: failing #{@mode}: #{reason}"
    @mode == 'open' ? { 'decision' => 'allow' } : deny(503)
  end

  def deny(status) = { 'decision' => 'deny', 'status' => status }
  def utf8(value) = String.new(value.to_s, encoding: 'UTF-8')
end
