//! One client adds to a counter, resets it, and merges the cell of an imagined second site.

use calamus_client::{Client, Counter, CounterCell, Op, Txn};
use tokio::time::sleep;

use super::{commit_once, insist};
use crate::load::is_ending;
use crate::plan::{one_of, time_between};
use crate::trace::{self, require};

const COLLECTION: &str = "views";
const NAME: &str = "home";

pub async fn run(client: Client) {
    let session = insist("opening a session", || client.session()).await;
    let counters = client.counters(COLLECTION);
    let mut expected = 0;
    let mut far = CounterCell::default();
    far.site = "far".to_owned();
    let mut earlier_reads = Vec::new();
    while !is_ending() {
        let amount: i64 = rand::random_range(1..1000);
        let resets = rand::random_bool(0.1);
        let mut txn = Txn::new().then(Op::add_to_counter(COLLECTION, NAME, amount));
        if resets {
            txn = txn.then(Op::reset_counter(COLLECTION, NAME));
        }
        let value = commit_once("an add", &session, txn).await.counter_value(0);
        expected += i128::from(amount);
        require!(
            value == Some(expected),
            "an add has returned {value:?}, not {expected}"
        );
        trace::count("adds to a counter", 1);
        if resets {
            expected = 0;
        }

        if !earlier_reads.is_empty() && rand::random_bool(0.2) {
            far.sequence += 1;
            far.total += i128::from(amount);
            expected += i128::from(amount);
            let merged = [counter_of(&far), one_of(&earlier_reads)];
            insist("a merge", || counters.merge(&merged)).await;
            trace::count("merges of counters", 1);
        }

        sleep(time_between(100.0, 800.0)).await;
        let read = insist("reading a counter", || counters.get(NAME)).await;
        require!(read.value == expected, "expected {expected} in {read:?}");
        let own_cells = read.cells.iter().filter(|cell| cell.site != far.site);
        require!(
            own_cells.count() == 1,
            "the cluster is not one site in {read:?}"
        );
        earlier_reads.push(read);
    }
}

fn counter_of(cell: &CounterCell) -> Counter {
    let mut counter = Counter::default();
    counter.name = NAME.to_owned();
    counter.cells.push(cell.clone());
    counter
}
