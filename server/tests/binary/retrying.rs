//! `Client::run` against a real node. `tests/conformance` has the cases that all clients share.

use std::collections::BTreeMap;
use std::time::Duration;

use calamus_client::{Client, Credentials, KeyRange, Op, OpResult, Transaction, Txn, TxnError};
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::{Operation, ReadCheck, TxnRequest, extension, read_check};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::common::{BackupBed, LIMIT, Node, patient, run_ok};

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

async fn connect(node: &Node, credentials: Credentials) -> Client {
    Client::connect_as([&node.address], patient(), credentials)
        .await
        .unwrap()
}

/// Keys that are each other's neighbours, and the longest and greatest that exist.
fn any_key(random: &mut SmallRng) -> Vec<u8> {
    let byte = [0, 1, b'a', b'b', 0xfe, 0xff][random.random_range(0..6)];
    match random.random_range(0..3) {
        0 => vec![byte],
        1 => vec![byte, 0],
        _ => vec![byte; 2048],
    }
}

fn any_range(random: &mut SmallRng) -> KeyRange {
    match random.random_range(0..4) {
        0 => KeyRange::from(..),
        1 => KeyRange::prefix(any_key(random)),
        2 => KeyRange::from(..=any_key(random)),
        _ => KeyRange::from(any_key(random)..any_key(random)),
    }
}

async fn step(txn: &Transaction, model: &mut Model, random: &mut SmallRng) -> Result<(), TxnError> {
    let key = any_key(random);
    let range = any_range(random);
    match random.random_range(0..20) {
        0..6 => {
            // The large values cut a range into pages.
            let bytes = if random.random_ratio(1, 8) {
                600_000
            } else {
                8
            };
            let value = vec![random.random_range(0..100); bytes];
            txn.put("t", &key, &value);
            model.insert(key, value);
        }
        6..9 => {
            let value = model.entry(key.clone()).or_insert(vec![0; 8]);
            if let Ok(bytes) = value[..].try_into() {
                *value = (i64::from_le_bytes(bytes) + 3).to_le_bytes().into();
                txn.add("t", &key, 3);
            }
        }
        9..11 => {
            txn.delete("t", &key);
            model.remove(&key);
        }
        11 => {
            model.retain(|key, _| !range.contains(key));
            txn.delete_range("t", range);
        }
        12..14 => {
            let value = txn.get("t", &key).await?.map(|entry| entry.value.to_vec());
            assert!(value.as_ref() == model.get(&key));
        }
        _ => {
            let mut expected: Vec<_> = model
                .iter()
                .filter(|(key, _)| range.contains(key))
                .collect();
            assert_eq!(txn.count("t", range.clone()).await?, expected.len() as u64);
            let limit = random.random_range(0..12);
            let mut scan = txn.scan("t", range).limit(limit);
            if random.random() {
                scan = scan.reverse();
                expected.reverse();
            }
            expected.truncate(limit as usize);
            let found = scan.await?;
            assert_eq!(found.len(), expected.len());
            for (entry, (key, value)) in found.iter().zip(expected) {
                assert!(entry.key == key && entry.value == value);
            }
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn reads_agree_with_a_model_and_a_lone_client_never_conflicts() {
    let bed = BackupBed::new("");
    let node = bed.bootstrap("n1", &[]);
    let client = connect(&node, Credentials::default()).await;
    let mut model = Model::new();
    for seed in 0..200 {
        println!("seed {seed}");
        let attempt = |txn| {
            let mut model = model.clone();
            async move {
                let mut random = SmallRng::seed_from_u64(seed);
                for _ in 0..8 {
                    step(&txn, &mut model, &mut random).await?;
                }
                Ok::<_, TxnError>(model)
            }
        };
        model = client.run_within(Duration::ZERO, attempt).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn an_abandoned_snapshot_gives_way_to_writers() {
    let bed = BackupBed::new("");
    let node = bed.bootstrap("n1", &["--versions-mib", "32"]);
    let client = &connect(&node, Credentials::default()).await;
    let stall = |txn: Transaction| async move {
        txn.get("t", "k").await?;
        for number in 0..1000_u32 {
            let written = client
                .tree("filler")
                .put(number.to_be_bytes(), vec![1; 64 << 10])
                .await?;
            assert_eq!(written.attempts, 1);
        }
        txn.get("t", "k").await
    };
    let error = client.run_within(Duration::ZERO, stall).await.unwrap_err();
    assert_eq!(error.failure().reason, "reader_expired");
    assert!(
        !node.process.read_log().contains("expired a reader"),
        "the writers have reached their limit"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_transaction_that_writes_is_limited_in_what_it_reads() {
    let bed = BackupBed::new("");
    let node = bed.bootstrap("n1", &[]);
    let client = connect(&node, Credentials::default()).await;
    for key in ["a", "b", "c"] {
        client.tree("t").put(key, vec![1; 6 << 20]).await.unwrap();
    }
    let read_all = |writes| {
        client.run(move |txn| async move {
            if writes {
                txn.put("other", "k", "v");
            }
            txn.scan("t", ..).await.map(|entries| entries.len())
        })
    };
    assert_eq!(read_all(false).await, Ok(3));
    assert_eq!(
        read_all(true).await.unwrap_err().failure().reason,
        "txn_too_large"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn snapshots_checks_lifetimes_and_the_list_of_leases_respect_rights() {
    const HOUR: Duration = Duration::from_secs(3600);
    let bed = BackupBed::new("");
    let certs = bed.dir("certs").display().to_string();
    let ok = |line: String| run_ok(&line.split(' ').collect::<Vec<_>>());
    ok(format!(
        "pki init {certs} --node n1=127.0.0.1 --user admin --user ann"
    ));
    let node = bed.node("n1", &["--bootstrap", "--certs", &format!("{certs}/n1")]);
    for command in [
        "auth enable",
        "role grant r --write --tree inbox",
        "role grant r --read --tree news",
        "user add ann --role r",
        "put inbox k secret",
    ] {
        ok(format!(
            "{command} --certs {certs}/admin --endpoints {}",
            node.address
        ));
    }
    let certificate = |name| Credentials::from_dir(format!("{certs}/{name}")).unwrap();
    let ann = connect(&node, certificate("ann")).await;

    for case in 0..6 {
        let attempt = |txn: Transaction| async move {
            match case {
                0 => drop(txn.get("inbox", "k").await?),
                1 => drop(txn.scan("inbox", ..).await?),
                2 => txn.add_expiring("inbox", "n", 1, HOUR),
                3 => txn.put_expiring("news", "k", "v", HOUR),
                4 => txn.delete("news", "k"),
                _ => txn.delete_range("news", ..),
            }
            Ok::<_, TxnError>(())
        };
        assert_eq!(
            ann.run(attempt).await.unwrap_err().failure().reason,
            "permission_denied",
            "case {case}"
        );
    }
    assert_eq!(
        ann.tree("inbox").lifetime("k").await.unwrap_err().0.reason,
        "permission_denied"
    );
    let blind = ann
        .txn(Txn::new().then(Op::put_expiring("inbox", "k", "v", HOUR)))
        .await
        .unwrap();
    assert_eq!(
        blind.result(0),
        Some(OpResult::Put {
            previous_version: None
        })
    );

    let mut guess = ReadCheck::default();
    guess.tree = "inbox".to_owned();
    guess.keys = Some(read_check::Keys::Key("k".into()));
    let kind = Some(extension::Kind::Unchanged(guess).into());
    let request = TxnRequest {
        operations: vec![Operation { kind }],
        ..TxnRequest::default()
    };
    let channel =
        calamus_harness::lazy_channel_with(certificate("ann").dialer(), &node.address, LIMIT)
            .unwrap();
    let refusal = KvClient::new(channel).txn(request).await.unwrap_err();
    assert_eq!(refusal.code(), tonic::Code::PermissionDenied);

    let admin = connect(&node, certificate("admin")).await;
    let of_ann = ann.lease(HOUR).await.unwrap();
    let of_admin = admin.lease(HOUR).await.unwrap();
    let listed = ann.list_leases().await.unwrap();
    assert_eq!(
        listed.iter().map(|lease| &lease.owner).collect::<Vec<_>>(),
        ["ann"]
    );
    assert_eq!(admin.list_leases().await.unwrap().len(), 2);
    ann.revoke_lease(of_admin.id()).await.unwrap_err();
    let rewritten = Txn::new()
        .put_leased("inbox", "k", "v", &of_ann)
        .then(Op::put_expiring("inbox", "k", "v", HOUR));
    ann.txn(rewritten).await.unwrap();
    admin.revoke_lease(of_ann.id()).await.unwrap();
    assert!(admin.tree("inbox").get("k").await.unwrap().is_some());
}
