use super::decide::{Decision, DirectoryDamage, LogLength, Observed, decide};

/// Tries all 5^5 * 9 combinations of five positions and two chain results. Checks each against the
/// guarantees of recovery rather than against a copy of the table.
#[test]
fn every_decision_meets_the_guarantees() {
    let mut cases = 0_u32;
    let positions = || (0..5).map(LogLength);
    let findings = [None, Some(false), Some(true)];
    for checkpoint in positions() {
        for target in positions() {
            for journal_start in positions() {
                for journal_end in positions() {
                    for committed in positions() {
                        for chain_fits_checkpoint in findings {
                            for chain_fits_target in findings {
                                cases += 1;
                                check(&Observed {
                                    checkpoint,
                                    target,
                                    journal_start,
                                    journal_end,
                                    committed,
                                    chain_fits_checkpoint,
                                    chain_fits_target,
                                });
                            }
                        }
                    }
                }
            }
        }
    }
    assert_eq!(cases, 5_u32.pow(5) * 9);
}

fn check(observed: &Observed) {
    let decision = decide(observed);
    let replayable =
        observed.journal_start <= observed.checkpoint && observed.target <= observed.journal_end;
    let one_history =
        observed.chain_fits_checkpoint != Some(false) && observed.chain_fits_target != Some(false);
    let served = !matches!(decision, Decision::Damaged(_));
    assert_eq!(
        served,
        replayable && one_history && observed.checkpoint <= observed.target,
        "{observed:?}"
    );
    match decision {
        Decision::Clean { commit } => {
            assert_eq!(observed.target, observed.checkpoint);
            check_commit(observed, commit);
        }
        Decision::FinishCheckpoint { target, commit } => {
            assert!(
                target > observed.checkpoint && target == observed.target,
                "{observed:?}"
            );
            check_commit(observed, commit);
        }
        Decision::Damaged(damage) => {
            // The reported reason must be true.
            assert!(match damage {
                DirectoryDamage::TargetBeforeCheckpoint => observed.target < observed.checkpoint,
                DirectoryDamage::JournalStartsLate => observed.journal_start > observed.checkpoint,
                DirectoryDamage::JournalEndsEarly => observed.journal_end < observed.target,
                DirectoryDamage::OtherHistory => !one_history,
            });
        }
    }
}

/// Recovery reaches the target and stays within the journal. After the target it applies exactly
/// the committed frames.
fn check_commit(observed: &Observed, commit: LogLength) {
    assert!(
        commit >= observed.target && commit <= observed.journal_end,
        "{observed:?}"
    );
    assert!(
        commit == observed.target || commit <= observed.committed,
        "{observed:?}"
    );
    assert!(
        commit >= observed.committed.min(observed.journal_end),
        "{observed:?}"
    );
}
