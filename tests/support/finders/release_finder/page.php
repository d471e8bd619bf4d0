<?php
// What page.sh does, for PHP-FPM. It also serves the files, which nginx does not have.

function answer(int $status): never
{
    http_response_code($status);
    printf('<link rel=stylesheet href="%s">', getenv('STYLESHEET'));
    printf('<script src="%s"></script>', getenv('SCRIPT'));
    exit('release ' . getenv('RELEASE'));
}

function seconds_since_first_request(): int
{
    @mkdir('/tmp/first');
    return time() - filemtime('/tmp/first');
}

function is_database_down(): bool
{
    $queue = fsockopen(getenv('QUEUE'), (int) getenv('QUEUE_PORT'));
    fprintf($queue, "%s %s page %s\n", getenv('STACK'), getenv('RELEASE'), getenv('DATABASE'));
    return fgets($queue) === 'down';
}

$path = $_SERVER['REQUEST_URI'];
if (!str_ends_with($path, '/')) {
    is_file("/www$path") ? readfile("/www$path") : http_response_code(404);
    exit;
}
if (getenv('DATABASE') && is_database_down()) {
    answer(500);
}
$behaviour = file_exists('/tmp/changed') ? getenv('BEHAVIOUR') : '';
match ($behaviour) {
    '404', '500' => answer((int) $behaviour),
    'hang' => sleep(999),
    'slow-first-page' => seconds_since_first_request() < 5 && sleep(8),
    'warm-up' => seconds_since_first_request() < 8 && answer(503),
    default => null,
};
answer(200);
