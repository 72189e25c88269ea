//! Time series on real clusters: leaders that are killed during folds, and rights.

use calamus_client::{Client, Options, Resolution, Retention, Selection, Series};
use calamus_harness::Plan;
use calamus_harness::process::clean_command;
use calamus_harness::serve::SERVE;
use calamus_tests::acknowledged::Ledger;
use calamus_tests::cluster::{Cluster, Setup};
use calamus_tests::wait::{LIMIT, share, until};
use rand::prelude::*;
use rusqlite::{Connection, params};

const PROGRAM: &str = env!("CARGO_BIN_EXE_calamus-fault");
const MINUTE_MS: i64 = 60_000;
/// Their fold takes several steps.
const HOSTS: i64 = 400;

/// Appends to both. Many samples are late or repeated, and all sums are exact.
async fn append(client: &Client, sql: &Connection, random: &mut StdRng) {
    let mut insert = sql
        .prepare("REPLACE INTO samples VALUES (?, ?, ?)")
        .unwrap();
    let mut all = Vec::new();
    for host in 0..HOSTS {
        let mut series = Series::named("load").label("host", host.to_string());
        for _ in 0..15 {
            let time = random.random_range(0..180) * MINUTE_MS;
            let value = f64::from(random.random_range(-400..400)) / 4.0;
            insert.execute(params![host, time, value]).unwrap();
            series = series.sample(time, value);
        }
        all.push(series);
    }
    client.series("c").append(all).await.unwrap();
}

fn rows<const N: usize>(sql: &Connection, select: &str) -> Vec<[f64; N]> {
    let mut statement = sql.prepare(select).unwrap();
    let rows = statement.query_map([], |row| {
        Ok(std::array::from_fn(|place| row.get_unwrap(place)))
    });
    rows.unwrap().map(Result::unwrap).collect()
}

async fn compare(client: &Client, sql: &Connection) {
    let collection = client.series("c");
    let mut samples = Vec::new();
    for series in collection.query(Selection::all()).await.unwrap() {
        let host: f64 = series.labels["host"].parse().unwrap();
        for (time, value) in series.samples {
            samples.push([host, time as f64, value]);
        }
    }
    assert!(samples == rows::<3>(sql, "SELECT * FROM samples ORDER BY host, time"));

    let mut hours = Vec::new();
    let hourly = Selection::named("load").resolution(Resolution::Hours);
    for series in collection.query(hourly).await.unwrap() {
        for hour in series.rollups {
            hours.push([
                hour.start_ms as f64,
                hour.count as f64,
                hour.sum,
                hour.maximum,
            ]);
        }
    }
    let select = "SELECT time - time % 3600000 AS hour, count(*), sum(value), max(value)
                  FROM samples GROUP BY host, hour ORDER BY host, hour";
    assert!(hours == rows::<4>(sql, select));
}

/// Waits until fewer samples than `bound` are unfolded, and returns their number.
async fn unfolded_below(client: &Client, bound: u64) -> u64 {
    until("the fold advances", LIMIT, async || {
        let listed = client.list_series_collections().await.ok()?;
        Some(listed[0].unfolded_samples).filter(|unfolded| *unfolded < bound)
    })
    .await
}

#[tokio::test]
#[ignore = "long"]
async fn leaders_that_are_killed_during_folds_change_no_answer() {
    let seed = share(1, rand::random());
    println!("seed {seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let sql = Connection::open_in_memory().unwrap();
    let table = "CREATE TABLE samples (host, time, value, PRIMARY KEY (host, time))";
    sql.execute(table, []).unwrap();
    let mut cluster = Cluster::start(Setup::new(PROGRAM).losing()).await;
    let client = cluster.client().await;
    let collection = client.series("c");

    let mut kills_left = share(2, 10);
    for round in 0.. {
        assert!(round < 50, "the folds end before a leader can be killed");
        append(&client, &sql, &mut random).await;
        let leader = cluster.leader().await;
        // Setting the retention begins a sweep, which folds everything.
        let before = until("a sweep begins", LIMIT, async || {
            collection.set_retention(Retention::forever()).await.ok()
        });
        if unfolded_below(&client, before.await.unfolded_samples.max(1)).await == 0 {
            continue;
        }
        cluster.kill(leader);
        cluster.leader_other_than(leader).await;
        cluster.restart(leader);
        compare(&client, &sql).await;

        let some = Selection::all().matches("host", ".*7");
        let some = some.times(50 * MINUTE_MS..70 * MINUTE_MS);
        until("the delete ends", LIMIT, async || {
            collection.delete(some.clone()).await.ok()
        })
        .await;
        let delete = "DELETE FROM samples WHERE host % 10 = 7 AND time / 60000 BETWEEN 50 AND 69";
        assert!(sql.execute(delete, []).unwrap() > 0);
        unfolded_below(&client, 1).await;
        compare(&client, &sql).await;
        cluster.ready(leader).await;
        kills_left -= 1;
        if kills_left == 0 {
            break;
        }
    }
    cluster.close(&Ledger::default()).await;
}

fn samples(count: i64) -> [Series; 1] {
    [Series::named("load").samples((0..count).map(|time| (time, 1.0)))]
}

async fn assert_cannot_write(client: &Client, name: &str) {
    let collection = client.series(name);
    for error in [
        // The client sends a small append as a transaction, and a large one to the service.
        collection.append(samples(1)).await.unwrap_err(),
        collection.append(samples(5_000)).await.unwrap_err(),
        collection.delete(Selection::all()).await.unwrap_err(),
        collection
            .set_retention(Retention::forever())
            .await
            .unwrap_err(),
        collection.drop().await.unwrap_err(),
    ] {
        assert_eq!(error.failure().reason, "permission_denied", "{name}");
    }
}

#[tokio::test]
async fn a_collection_is_granted_like_a_whole_tree() {
    let mut plan = Plan::new(PROGRAM, SERVE);
    plan.nodes = 1;
    let mut cluster = calamus_harness::Cluster::new(plan).unwrap();
    cluster.secure().unwrap();
    cluster.form().await.unwrap();
    for line in [
        "role grant some --read --tree read",
        "role grant some --write --tree write",
        "role grant some --read --write --tree part --prefix load",
        "user add ann --role some",
    ] {
        let mut command = clean_command(PROGRAM);
        command
            .args(line.split(' '))
            .arg("--certs")
            .arg(cluster.certs().join("admin"));
        command.env("CALAMUS_ENDPOINTS", cluster.nodes()[0].address());
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    let admin = cluster.client(Options::default()).await.unwrap();
    for name in ["read", "write", "part", "other"] {
        admin.series(name).append(samples(3)).await.unwrap();
    }
    let credentials = cluster.certify_user("ann").unwrap();
    let ann = Client::connect_as(cluster.addresses(), Options::default(), credentials);
    let ann = ann.await.unwrap();

    for name in ["read", "part", "other"] {
        assert_cannot_write(&ann, name).await;
    }
    for name in ["write", "part", "other"] {
        let error = ann.series(name).query(Selection::all()).await.unwrap_err();
        assert_eq!(error.0.reason, "permission_denied", "{name}");
    }
    assert_eq!(
        ann.series("read").query(Selection::all()).await.unwrap(),
        samples(3)
    );
    let listed = ann.list_series_collections().await.unwrap();
    assert!(listed.iter().map(|one| one.name.as_str()).eq(["read"]));

    // The answers to a mere writer hold no counts.
    let blind = ann.series("write");
    blind.append(samples(1)).await.unwrap();
    blind.append(samples(5_000)).await.unwrap();
    let described = blind.set_retention(Retention::forever()).await.unwrap();
    assert_eq!((described.series, described.newest_ms), (0, None));
    assert_eq!(blind.delete(Selection::all()).await.unwrap(), 0);
    assert!(
        admin
            .series("write")
            .query(Selection::all())
            .await
            .unwrap()
            .is_empty()
    );
    assert!(blind.drop().await.unwrap());
    cluster.settle().await.unwrap();
    cluster.end().await.unwrap();
}
