<?php
// Laravel's and Symfony's limiters. ../limiters.py says what a caller reads and prints.
use Illuminate\Cache;
use Illuminate\Contracts\Redis\LimiterTimeoutException;
use Illuminate\Redis\RedisManager;
use Symfony\Component\Cache\Adapter\RedisAdapter;
use Symfony\Component\Lock;
use Symfony\Component\RateLimiter;

error_reporting(E_ALL & ~E_DEPRECATED & ~E_WARNING);
ini_set('display_errors', 'stderr');
foreach (['Illuminate/Cache', 'Illuminate/Redis', 'Predis', 'Symfony/Component/Cache', 'Symfony/Component/RateLimiter'] as $package) {
    require_once "$package/autoload.php";
}

// The connections of Laravel's default config/database.php.
function laravel($client, $port)
{
    $server = ['host' => '127.0.0.1', 'port' => $port];
    $config = ['options' => ['prefix' => 'laravel_database_'], 'default' => $server + ['database' => 0], 'cache' => $server + ['database' => 1]];
    return new RedisManager(null, $client, $config);
}

function rateLimiter($client, $port, $key, $limit, $seconds)
{
    $limiter = new Cache\RateLimiter(new Cache\Repository(new Cache\RedisStore(laravel($client, $port), 'laravel_cache', 'cache')));
    // The middleware ThrottleRequests makes these calls.
    return fn () => $limiter->tooManyAttempts($key, $limit) ? false : $limiter->hit($key, $seconds);
}

function passes($builder)
{
    try {
        return $builder->block(0)->then(fn () => true);
    } catch (LimiterTimeoutException) {
        return false;
    }
}

function throttle($client, $port, $key, $limit, $seconds)
{
    $redis = laravel($client, $port)->connection();
    return fn () => passes($redis->throttle($key)->allow($limit)->every($seconds));
}

function funnel($client, $port, $key, $limit, $seconds)
{
    $limiter = new Illuminate\Redis\Limiters\ConcurrencyLimiter(laravel($client, $port)->connection(), $key, $limit, $seconds);
    return function () use ($limiter) {
        try {
            // Without a callback, it keeps the slot until that expires.
            return $limiter->block(0);
        } catch (LimiterTimeoutException) {
            return false;
        }
    };
}

function symfony($class, $policy, $port, $key, $limit, $seconds)
{
    $redis = RedisAdapter::createConnection("redis://127.0.0.1:$port", ['class' => $class]);
    $interval = ['interval' => "$seconds seconds"];
    $config = ['id' => 'api', 'policy' => $policy, 'limit' => $limit] + ($policy == 'token_bucket' ? ['rate' => $interval + ['amount' => $limit]] : $interval);
    $storage = new RateLimiter\Storage\CacheStorage(new RedisAdapter($redis));
    $factory = new RateLimiter\RateLimiterFactory($config, $storage, new Lock\LockFactory(new Lock\Store\RedisStore($redis)));
    return function () use ($factory, $key) {
        $state = $factory->create($key)->consume();
        return $state->isAccepted() ? $state->getRemainingTokens() : false;
    };
}

$setups = [
    'Laravel RateLimiter, phpredis (racy)' => ['rateLimiter', 'phpredis'],
    'Laravel RateLimiter, Predis (racy)' => ['rateLimiter', 'predis'],
    'Laravel Redis::throttle, phpredis (racy)' => ['throttle', 'phpredis'],
    'Laravel Redis::throttle, Predis (racy)' => ['throttle', 'predis'],
    'Laravel Redis::funnel, phpredis' => ['funnel', 'phpredis'],
    'Symfony, fixed window, phpredis' => ['symfony', Redis::class, 'fixed_window'],
    'Symfony, sliding window, Predis' => ['symfony', Predis\Client::class, 'sliding_window'],
    'Symfony, token bucket, phpredis' => ['symfony', Redis::class, 'token_bucket'],
];

echo json_encode(array_keys($setups)), "\n";
while ($line = fgets(STDIN)) {
    [$name, $port, $key, $limit, $seconds, $requests] = json_decode($line);
    for ($answers = []; count($answers) < $requests;) {
        try {
            $answers[] = ($limiters["$name $port $key"] ??= $setups[$name][0](...array_slice($setups[$name], 1), ...[$port, $key, $limit, $seconds]))();
        } catch (Throwable $error) {
            $answers[] = get_class($error) . ': ' . $error->getMessage();
        }
    }
    echo json_encode($answers, JSON_INVALID_UTF8_SUBSTITUTE), "\n";
}
