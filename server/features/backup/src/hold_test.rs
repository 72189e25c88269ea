use calamus_kernel::simulated;

use super::*;
use crate::location::inspect::Subject;
use crate::rig_test::{Rig, TARGET, logged, until};

#[simulated]
async fn the_pin_gives_way_to_a_full_disk_and_returns_after_the_next_checkpoint() {
    let rig = Rig::start().await;
    let engine = rig.engine();
    let holds = begin(engine, &rig.targets(), u64::MAX);
    let story = async {
        tokio::time::sleep(2 * CHECK_INTERVAL).await;
        assert_eq!(engine.pins().len(), 1);

        rig.disk.set_space_limit(Some(0));
        until("the pin is released", || engine.pins().is_empty()).await;
        assert_eq!(logged("no disk space to keep the journal").len(), 1);

        rig.disk.set_space_limit(None);
        // The leader refuses writes until it has measured its disk again.
        tokio::time::sleep(Duration::from_secs(3)).await;
        rig.put(1).await;
        engine.checkpoint().unwrap();
        until("the pin returns", || engine.pins().len() == 1).await;
    };
    tokio::select! {
        never = keep(holds, &rig.site, u64::MAX, None) => never,
        () = story => {}
    }
}

/// The pin must be at the end of the newest backup, also after later checkpoints.
async fn assert_pin_follows_backups(rig: &Rig) {
    let engine = rig.engine();
    let holds = begin(engine, &rig.targets(), u64::MAX);
    let story = async {
        for round in 0..2 {
            let needed = rig.back_up_unchecked().end.next_index();
            Subject::of(&rig.site, TARGET)
                .inspect(&rig.site, TARGET)
                .await;
            for bytes in 1..3 {
                rig.put(10 * round + bytes).await;
                engine.checkpoint().unwrap();
                let is_at_end = || engine.pins().iter().map(|pin| pin.from).eq([needed]);
                until("the pin is at the end of the backup", is_at_end).await;
                tokio::time::sleep(4 * CHECK_INTERVAL).await;
                assert!(is_at_end());
            }
        }
    };
    tokio::select! {
        never = keep(holds, &rig.site, u64::MAX, None) => never,
        () = story => {}
    }
}

#[simulated]
async fn the_pin_of_a_scheduled_target_follows_its_backups() {
    assert_pin_follows_backups(&Rig::scheduled("1h").await).await;
}

#[simulated]
async fn the_pin_of_a_target_without_a_schedule_follows_its_backups() {
    assert_pin_follows_backups(&Rig::start().await).await;
}
