//! Openings that fail.

use std::sync::Arc;
use std::time::Duration;

use calamus_engine::RealDisk;
use calamus_engine::replica::Engine;

use crate::rig_test::{self, ScriptedParent};
use crate::role::{Directory, Memory, ROLE_FILE, Role};
use crate::{Replica, ReplicaError, ReplicaOptions};

#[tokio::test]
async fn a_replica_without_a_source_creates_nothing() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("replica");
    let options = ReplicaOptions::new("web", Vec::<String>::new());
    let opened = Replica::open(&path, options).await.map(drop);
    assert!(
        matches!(&opened, Err(ReplicaError::Invalid(why)) if why.contains("there is no source")),
        "{opened:?}"
    );
    assert!(!path.exists());
}

#[tokio::test]
async fn a_replica_that_gets_no_copy_gives_up_and_unlocks_its_directory() {
    let temp = tempfile::tempdir().unwrap();
    let (_, address) = ScriptedParent::start().await;
    let mut options = ReplicaOptions::new("web", [address]);
    options.patience = Duration::from_millis(50);
    options.engine = rig_test::options();
    for _ in 0..2 {
        let opened = Replica::open(temp.path(), options.clone()).await.map(drop);
        assert!(
            matches!(opened, Err(ReplicaError::Unreachable(_))),
            "{opened:?}"
        );
        assert!(Engine::exists(&RealDisk::new(), temp.path()).unwrap());
    }
}

/// An embedded replica would replace their databases without saving what it must.
#[tokio::test]
async fn the_directory_of_a_member_a_stand_by_or_a_delayed_replica_is_left_alone() {
    let (_, address) = ScriptedParent::start().await;
    let standby = Memory {
        is_standby: true,
        ..Memory::default()
    };
    let delayed = Memory {
        delay_seconds: 1,
        ..Memory::default()
    };
    for role in [Role::Member, Role::Replica(standby), Role::Replica(delayed)] {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join(ROLE_FILE);
        let directory = Directory {
            disk: Arc::new(RealDisk::new()),
            path: temp.path().to_owned(),
        };
        directory.set_role(&role).unwrap();
        let stored = std::fs::read(&path).unwrap();
        let mut options = ReplicaOptions::new("web", [&address]);
        options.patience = Duration::from_millis(50);
        let opened = Replica::open(temp.path(), options).await.map(drop);
        assert!(
            matches!(opened, Err(ReplicaError::Invalid(_))),
            "{opened:?}"
        );
        assert_eq!(std::fs::read(&path).unwrap(), stored);
    }
}
