use super::*;
use crate::copies::rig_test::{Rig, THIS, shop};
use crate::copies::state::{Job, NodeKind};

const NOW: u64 = 1 << 50;

fn closed_copy() -> CopyState {
    let mut state = CopyState::new(NodeKind::Member);
    state.start_task();
    state.begin_job(Job::Inspect);
    state.note_inspection(true, false);
    state.end_job(Job::Inspect);
    state.end_task();
    state
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_copy_sleeps_only_until_its_work_and_only_on_a_note_that_it_can_trust() {
    type Change = fn(&mut Entry, &mut Note);
    // `None` means a visit.
    let cases: [(Change, Option<u64>); 9] = [
        (|_, _| (), Some(NOW + 1)),
        (|_, note| note.due_micros = u64::MAX, Some(u64::MAX)),
        (|_, note| note.due_micros = NOW, None),
        // The node has crashed while the copy was open.
        (|_, note| note.due_micros = 0, None),
        // The clock was years ahead when the copy closed.
        (
            |_, note| (note.closed_micros, note.due_micros) = (2 * NOW, 2 * NOW + 1),
            None,
        ),
        (|_, note| note.raft_id = 0, None),
        (|_, note| note.lagging = vec![THIS.to_owned()], None),
        (|entry, _| entry.is_settled = false, None),
        (|entry, _| _ = entry.reserved.get_or_insert_default(), None),
    ];
    let rig = Rig::start().await;
    for (change, expected) in cases {
        let mut entry = shop(State::Ready, &[THIS]);
        entry.holders[0].raft_id = 7;
        entry.is_settled = true;
        let mut note = Note {
            raft_id: 7,
            closed_micros: NOW - 1,
            due_micros: NOW + 1,
            ..Note::default()
        };
        change(&mut entry, &mut note);
        let entry = Arc::new(entry);
        let sleeps_until = match rig.copies.need_of(&entry, &mut closed_copy(), &note, NOW) {
            Need::Visit => None,
            Need::SleepUntil(micros) => Some(micros),
            Need::Watching => panic!("it is only watched with {note:?}"),
        };
        assert_eq!(sleeps_until, expected, "{note:?}, {entry:?}");
    }
    rig.stop().await;
}
