//! A database's folder on one node, or a whole machine, returns to an earlier image.

use std::time::Duration;

use calamus_client::{Client, Op, Txn};
use tokio::time::sleep;

use super::operator::Operator;
use super::tenant::Tenant;
use super::{PATIENCE, entry_of, heal, is_closed};
use crate::cluster::named::{folder_of, holders_of};
use crate::cluster::{cluster, wait_until};
use crate::faults::Faults;
use crate::plan::one_of;
use crate::rollback::{self, Evidence, Rollback};

const WRITE_PAUSE: Duration = Duration::from_millis(500);

/// Returns the database, once everything is healed.
pub async fn run(operator: &Operator) -> Tenant {
    let tenant = operator.create("red", operator.home()).await;
    cluster().register.lock().faulty = Some(tenant.id.clone());
    let mut faults = Faults::default();
    if rand::random_bool(0.2) {
        tokio::select! {
            () = tenant.call_during(rollback::of_a_machine(&mut faults)) => {}
            () = keep_writing(&operator.client) => {}
        }
    } else {
        of_a_folder(&mut faults, &tenant).await;
    }
    heal(&mut faults);
    wait_until("all nodes vote", PATIENCE, || cluster().is_settled()).await;
    tenant.come_to_rest().await;
    tenant
}

async fn of_a_folder(faults: &mut Faults, tenant: &Tenant) {
    let holders = holders_of(&entry_of(&tenant.id));
    let folder = folder_of(&tenant.id);
    let rollback = tenant
        .call_during(Rollback::prepare(faults, &holders, &folder))
        .await;

    let evidence = one_of(&[Evidence::Acknowledgement, Evidence::Vote, Evidence::Closing]);
    if evidence == Evidence::Closing {
        heal(faults);
        tenant.come_to_rest().await;
        wait_until("the database has closed", PATIENCE, || {
            is_closed(&tenant.id) && rollback.is_closed()
        })
        .await;
    }
    tenant.call_during(rollback.run(faults, evidence)).await;
}

/// An idle `default` would leave no evidence against the image of a machine.
async fn keep_writing(default: &Client) {
    loop {
        let put = Txn::new().then(Op::put("progress", "key", "value"));
        // It may well fail during a fault.
        let _ = default.txn(put).await;
        sleep(WRITE_PAUSE).await;
    }
}
