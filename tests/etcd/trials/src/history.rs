//! Puts the requests of a round, which ran at the same time, in the order of their revisions and
//! checks them in it.

use anyhow::{Context, ensure};

use crate::allowances::Allowances;
use crate::api::{Answer, Request};
use crate::model::Store;
use crate::show::brief;

/// A request that is known to have run.
#[derive(Debug)]
pub struct Done {
    pub request: Request,
    /// `None` if it was lost.
    pub answer: Option<Answer>,
    /// The revision after the request, where it is known.
    pub revision: Option<i64>,
}

impl Done {
    pub fn answered(request: Request, mut answer: Answer) -> Done {
        let revision = answer.header_mut().map(|header| header.revision);
        Done {
            request,
            answer: Some(answer),
            revision,
        }
    }

    /// Among requests that name one revision, the one that made it comes first. A revocation may or
    /// may not have.
    fn rank(&self) -> u8 {
        match &self.answer {
            Some(Answer::Revoke(_)) => 1,
            Some(answer) if !answer.shows_a_change() => 2,
            _ => 0,
        }
    }

    /// Whether the header holds the node's own revision, which may be behind, though the answer
    /// itself is current.
    fn has_loose_header(&self) -> bool {
        use Request::{Compact, Grant, KeepAlive, Leases, TimeToLive};
        matches!(
            self.request,
            Compact(_) | Grant(_) | KeepAlive(_) | TimeToLive(_) | Leases
        )
    }
}

/// Applies a round to the model. No request may have seen less than the model held before, unless
/// it is a local read.
pub fn replay(
    store: &mut Store,
    allowances: &mut Allowances,
    mut round: Vec<Done>,
) -> anyhow::Result<()> {
    round.sort_by_key(|done| (done.revision, done.rank()));
    for done in round {
        let loose = done.has_loose_header();
        let Done {
            request,
            answer,
            revision,
        } = done;
        let now = store.revision();
        let head = revision
            .filter(|_| request.is_local())
            .map_or(now, |revision| revision.clamp(1, now));
        let expected = store.apply_at(head, &request);
        let Some(mut answer) = answer else {
            let made =
                revision.is_none_or(|revision| revision == now + 1 && revision == store.revision());
            ensure!(
                made,
                "revision {revision:?} follows {now}, and cannot come from {}",
                brief(&request)
            );
            continue;
        };
        if let Some(header) = answer
            .header_mut()
            .filter(|header| loose && (1..now).contains(&header.revision))
        {
            header.revision = now;
        }
        allowances
            .check(&request, &expected, answer)
            .with_context(|| format!("at revision {now}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{RangeRequest, get, put};

    fn write(value: &'static str) -> Request {
        Request::Put(put("k", value))
    }

    /// What a server answers that runs the requests in this order.
    fn served(requests: &[Request]) -> Vec<Done> {
        let mut store = Store::default();
        requests
            .iter()
            .map(|request| Done::answered(request.clone(), store.apply(request).answer))
            .collect()
    }

    fn passes(rounds: Vec<Vec<Done>>) -> bool {
        let mut store = Store::default();
        rounds
            .into_iter()
            .all(|round| replay(&mut store, &mut Allowances::default(), round).is_ok())
    }

    #[test]
    fn a_round_is_ordered_by_its_revisions() {
        let mut round = served(&[
            write("1"),
            Request::Range(get("k")),
            write("2"),
            Request::Range(get("k")),
        ]);
        round.reverse();
        assert!(passes(vec![round]));
    }

    #[test]
    fn a_revision_may_be_neither_repeated_nor_skipped() {
        assert!(!passes(vec![served(&[write("1")]), served(&[write("2")])]));
        assert!(!passes(vec![
            served(&[write("1"), write("2")]).split_off(1)
        ]));
    }

    #[test]
    fn only_a_local_read_may_be_stale() {
        let stale = |serializable| {
            served(&[Request::Range(RangeRequest {
                serializable,
                ..get("k")
            })])
        };
        assert!(passes(vec![served(&[write("1")]), stale(true)]));
        assert!(!passes(vec![served(&[write("1")]), stale(false)]));
    }

    #[test]
    fn a_request_without_an_answer_must_explain_its_revision() {
        let lost = |request, revision| {
            vec![vec![Done {
                request,
                answer: None,
                revision: Some(revision),
            }]]
        };
        assert!(passes(lost(write("1"), 2)));
        assert!(!passes(lost(write("1"), 3)));
        assert!(!passes(lost(Request::Range(get("k")), 2)));
    }
}
