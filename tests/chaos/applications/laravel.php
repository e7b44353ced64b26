<?php
// A Laravel application with the Redis settings of a new project: the queue in database 0, the cache in 1.
// Usage: php laravel.php PORT ACTION [COUNT]
require 'Illuminate/autoload.php';

use Illuminate\Contracts\Debug\ExceptionHandler;

class PrintNumber implements Illuminate\Contracts\Queue\ShouldQueue
{
    public function __construct(public int $number) {}

    public function handle()
    {
        echo "$this->number\n";
    }
}

// A worker would log an error and carry on, which would hide the error from the test. Only BUSY is
// expected: as in Redis, other clients get it once a script has run for 5 s.
class ExitingHandler implements ExceptionHandler
{
    public static bool $wasBusy = false;

    public function report(Throwable $error)
    {
        if (str_starts_with($error->getMessage(), 'BUSY ')) {
            self::$wasBusy = true;
            return;
        }
        fwrite(STDERR, "$error\n");
        exit(1);
    }

    public function shouldReport(Throwable $error) { return true; }
    public function render($request, Throwable $error) {}
    public function renderForConsole($output, Throwable $error) {}
}

[, $port, $action, $count] = $argv + [3 => 0];
$server = ['host' => '127.0.0.1', 'password' => null, 'port' => $port];
$app = new Illuminate\Foundation\Application(getcwd());
$app->instance('config', new Illuminate\Config\Repository([
    'database' => ['redis' => [
        'client' => 'phpredis',
        'options' => ['cluster' => 'redis', 'prefix' => 'laravel_database_'],
        'default' => $server + ['database' => '0'],
        'cache' => $server + ['database' => '1'],
    ]],
    'cache' => ['default' => 'redis', 'prefix' => 'laravel_cache', 'stores' => [
        'redis' => ['driver' => 'redis', 'connection' => 'cache', 'lock_connection' => 'default'],
    ]],
    'queue' => ['default' => 'redis', 'connections' => ['redis' => [
        'driver' => 'redis', 'connection' => 'default', 'queue' => 'default', 'retry_after' => 90, 'block_for' => null,
    ]]],
]));
$app->singleton(ExceptionHandler::class, ExitingHandler::class);
Illuminate\Support\Facades\Facade::setFacadeApplication($app);
$app->register(Illuminate\Redis\RedisServiceProvider::class);
$app->register(Illuminate\Cache\CacheServiceProvider::class);
$app->register(Illuminate\Bus\BusServiceProvider::class);
$app->register(Illuminate\Queue\QueueServiceProvider::class);
$app->boot();
$queue = $app['queue']->connection();
$cache = $app['cache']->store();

switch ($action) {
    case 'push':
        $queue->bulk(array_map(fn ($number) => new PrintNumber($number), range(0, $count - 1)));
        break;
    case 'schedule':
        foreach (array_chunk(range(0, $count - 1), 1000) as $numbers) {
            $queue->getConnection()->pipeline(function () use ($queue, $numbers) {
                foreach ($numbers as $number) {
                    $queue->later(0, new PrintNumber($number));
                }
            });
        }
        break;
    case 'work': // What `artisan queue:work --stop-when-empty` runs.
        $options = new Illuminate\Queue\WorkerOptions();
        $options->stopWhenEmpty = true;
        do { // The worker takes an error for an empty queue.
            ExitingHandler::$wasBusy = false;
            $status = $app['queue.worker']->setCache($cache)->daemon('redis', 'default', $options);
        } while ($status === 0 && ExitingHandler::$wasBusy);
        exit($status);
    case 'size':
        echo $queue->size();
        break;
    case 'fill-cache':
        $cache->putMany(['name' => 'Ada', 'hits' => 1], 600);
        $cache->increment('hits');
        $cache->add('name', 'Grace', 600);
        $cache->tags(['people'])->put('tagged', 'yes', 600);
        $cache->lock('report', 600)->get();
        break;
    case 'read-cache':
        echo json_encode($cache->many(['name', 'hits']) + [
            'tagged' => $cache->tags(['people'])->get('tagged'),
            'locked' => !$cache->lock('report', 600)->get(),
        ]);
        break;
    case 'clear-cache':
        $cache->flush();
        break;
    default:
        throw new InvalidArgumentException("unknown action $action");
}
