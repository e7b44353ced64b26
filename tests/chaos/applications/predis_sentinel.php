<?php
// Predis reads from a replica until its first write, and from the master afterwards.
// Usage: php predis_sentinel.php PORT PORT
require 'Predis/autoload.php';

$sentinels = array_map(fn ($port) => "tcp://127.0.0.1:$port", array_slice($argv, 1));
$connect = fn () => new Predis\Client($sentinels, ['replication' => 'sentinel', 'service' => 'mymaster']);
$role = fn ($client) => $client->getConnection()->getCurrent()
    ->executeCommand(Predis\Command\RawCommand::create('ROLE'))[0];

$writer = $connect();
$before = $writer->get('predis');
$writer->set('predis', 'written');
$reader = $connect();
$after = $reader->get('predis');
echo json_encode(['before' => $before, 'after' => $after, 'writer' => $role($writer), 'reader' => $role($reader)]);
