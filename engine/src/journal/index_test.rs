use super::*;

fn filled() -> Index {
    let mut index = Index::new(LogEnd {
        previous: Some(LogId::new(1, 9)),
        chain: 90,
    });
    for (term, at) in [(1, 10), (1, 11), (3, 12), (3, 13), (7, 14)] {
        index.push(
            LogId::new(term, at),
            IndexEntry {
                position: JournalPosition(at * 64),
                chain: at * 10,
                bytes: 72,
            },
        );
    }
    index
}

#[test]
fn terms_chains_and_ends() {
    let mut index = filled();
    let ids = |index: &Index| {
        (8..16)
            .filter_map(|at| index.log_id(LogIndex(at)))
            .collect::<Vec<_>>()
    };
    let all: Vec<LogId> = [(1, 9), (1, 10), (1, 11), (3, 12), (3, 13), (7, 14)]
        .map(|(t, i)| LogId::new(t, i))
        .into();
    assert_eq!(ids(&index), all);
    assert_eq!(index.chain(LogIndex(9)), Some(90));
    index.purge(LogEnd {
        previous: Some(LogId::new(3, 12)),
        chain: 120,
    });
    assert_eq!(ids(&index), all[3..]);
    index.truncate_after(Some(LogId::new(3, 13)));
    assert_eq!(ids(&index), all[3..5]);
    assert_eq!(
        index.end(),
        LogEnd {
            previous: Some(LogId::new(3, 13)),
            chain: 130
        }
    );
    index.truncate_after(Some(LogId::new(3, 12)));
    assert_eq!(index.end(), index.start());
    assert_eq!(index.log_id(LogIndex(13)), None);
    index.push(
        LogId::new(4, 13),
        IndexEntry {
            position: JournalPosition(0),
            chain: 1,
            bytes: 72,
        },
    );
    assert_eq!(index.log_id(LogIndex(13)), Some(LogId::new(4, 13)));
}

#[test]
#[should_panic(expected = "does not follow")]
fn a_gap_panics() {
    filled().push(
        LogId::new(7, 16),
        IndexEntry {
            position: JournalPosition(0),
            chain: 0,
            bytes: 72,
        },
    );
}

#[test]
#[should_panic(expected = "is below that of")]
fn a_lower_term_panics() {
    filled().push(
        LogId::new(6, 15),
        IndexEntry {
            position: JournalPosition(0),
            chain: 0,
            bytes: 72,
        },
    );
}
