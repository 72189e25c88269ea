use std::sync::atomic::AtomicBool;

use super::*;
use crate::catalog::Rewind;
use crate::copies::rig_test::Rig;
use crate::port::entrance::Entrance;

fn origin(port: Port, proof: Proof) -> Origin {
    let entrance = Entrance {
        port,
        port_number: 1,
        server_name: None,
        database: None,
        is_forwarded: false,
        forwarded_lookup: None,
        has_asked_for_routing: AtomicBool::new(false),
        ways: tokio::sync::Mutex::default(),
    };
    Origin {
        address: ([127, 0, 0, 1], 2).into(),
        proof,
        usage: Arc::default(),
        is_surplus: false,
        entrance,
    }
}

/// What a client without a certificate finds under the name `shop`.
fn find_shop(entry: &Entry, port: Port, proof: Proof) -> Result<Arc<Entry>, TxnError> {
    let origin = origin(port, proof);
    let choice = Choice::Client(Lookup::Name("shop".to_owned()));
    find(&Catalog::from_iter([entry.clone()]), &choice, &origin)
}

fn shop(state: State) -> Entry {
    Entry {
        id: "id".to_owned(),
        name: "shop".to_owned(),
        state: state.into(),
        ..Entry::default()
    }
}

#[test]
fn a_client_is_told_to_try_again_while_a_rewind_takes_over_the_name() {
    let mut heir = shop(State::Creating);
    heir.reserved.get_or_insert_default().name = "shop".to_owned();
    heir.rewind = Some(Rewind {
        is_switching: true,
        ..Rewind::default()
    });
    let refusal = find_shop(&heir, Port::Own, Proof::Plain).unwrap_err();
    assert!(refusal.retryable);
    assert!(refusal.message.contains("is being rewound"), "{refusal}");
}

#[test]
fn a_database_with_routes_for_certificates_refuses_a_client_of_etcd_without_one() {
    let anonymous = || Proof::Client {
        user: None,
        checked: None,
        has_tls: true,
    };
    let mut entry = shop(State::Ready);
    find_shop(&entry, Port::ForNamed, anonymous()).unwrap();

    entry.etcd.get_or_insert_default().certificates = vec!["api-server".to_owned()];
    for (port, proof) in [
        (Port::ForNamed, anonymous()),
        (Port::ForNamed, Proof::NoCertificate),
        (Port::Own, anonymous()),
    ] {
        let refusal = find_shop(&entry, port, proof).unwrap_err();
        assert_eq!(refusal.reason, reason::PERMISSION_DENIED);
        assert!(refusal.message.contains("--etcd-certificate"), "{refusal}");
    }
    // The users of the database judge Calamus' own clients.
    find_shop(&entry, Port::Own, Proof::NoCertificate).unwrap();
}

#[test]
fn only_a_ready_database_with_holders_takes_calls_by_its_name_or_its_id() {
    let origin = origin(Port::Own, Proof::Plain);
    for state in [
        State::Creating,
        State::Ready,
        State::Dropping,
        State::Dropped,
        State::Deleting,
        State::Failed,
    ] {
        for is_orphan in [false, true] {
            // A dropped one is under repair.
            let entry = Entry {
                takeover: is_orphan.then(Default::default),
                drops: 1,
                repaired_drop: 1,
                delete_at_micros: 1,
                ..shop(state)
            };
            let serves = state == State::Ready && !is_orphan;
            let by_name = find_shop(&entry, Port::Own, Proof::Plain);
            let choice = Choice::Id(entry.id.clone());
            let by_id = find(&Catalog::from_iter([entry]), &choice, &origin);
            assert_eq!([by_name.is_ok(), by_id.is_ok()], [serves; 2], "{state:?}");
        }
    }
}

#[test]
fn a_forwarded_call_arrives_only_if_its_name_leads_to_the_same_database_here() {
    let other = Entry {
        id: "other".to_owned(),
        name: "other".to_owned(),
        ..shop(State::Ready)
    };
    let catalog = Catalog::from_iter([shop(State::Ready), other]);
    for (name, arrives) in [("shop", true), ("other", false), ("former", false)] {
        let mut origin = origin(Port::Own, Proof::Plain);
        origin.entrance.is_forwarded = true;
        origin.entrance.forwarded_lookup = Some(Lookup::Name(name.to_owned()));
        let found = find(&catalog, &Choice::Id("id".to_owned()), &origin);
        assert_eq!(found.is_ok(), arrives, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_that_was_looked_up_in_an_earlier_incarnation_does_not_reach_the_copy() {
    let rig = Rig::start().await;
    let _hold = rig.create().await;
    let earlier = rig.entry();
    let former = rig.copy.open().unwrap();
    rig.amend(|entry| entry.incarnation += 1).await;
    rig.next_opening(&former).await;
    assert!(wait_until_open(&rig.copy, &earlier).await.is_err());
    assert!(wait_until_open(&rig.copy, &rig.entry()).await.is_ok());
    rig.stop().await;
}
