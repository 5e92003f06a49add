<?php
// orders.php FILE: uses a database through PDO and through the class SQLite3, and prints all results.

function connect(string $path): PDO
{
    return new PDO("sqlite:$path", options: [PDO::ATTR_ERRMODE => PDO::ERRMODE_EXCEPTION]);
}

function show(mixed $value): void
{
    echo json_encode($value), "\n";
}

function attempt(callable $action): void
{
    try {
        show($action());
    } catch (PDOException $error) {
        show($error->errorInfo);
    }
}

$db = connect($argv[1]);
show($db->query("PRAGMA journal_mode = WAL")->fetchColumn());
$db->exec("CREATE TABLE orders (id INTEGER PRIMARY KEY, item TEXT UNIQUE, count INTEGER, picture BLOB)");
$insert = $db->prepare("INSERT INTO orders (item, count, picture) VALUES (?, ?, ?)");
$db->beginTransaction();
foreach (range(1, 200) as $number) {
    $insert->execute(["item $number", $number % 7, str_repeat("p", $number * 50)]);
}
$db->commit();
show($db->lastInsertId());
attempt(fn () => $insert->execute(["item 1", 1, null]));

// A second connection sees no open transaction, and cannot write beside it.
$other = connect($argv[1]);
$other->setAttribute(PDO::ATTR_TIMEOUT, 0);
$db->beginTransaction();
show($db->exec("DELETE FROM orders WHERE count > 0"));
show($other->query("SELECT count(*) FROM orders")->fetchColumn());
attempt(fn () => $other->exec("DELETE FROM orders"));
$db->rollBack();

$db->sqliteCreateFunction("twice", fn ($count) => 2 * $count, 1);
show($db->exec("UPDATE orders SET count = twice(count) WHERE id % 2"));
show($other->query("SELECT count, count(*), sum(length(picture)) FROM orders GROUP BY 1")->fetchAll(PDO::FETCH_NUM));

$plain = new SQLite3($argv[1]);
show($plain->querySingle("SELECT item, count FROM orders WHERE id = 33", true));
echo $plain->querySingle("PRAGMA integrity_check"), "\n";
