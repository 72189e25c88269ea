//! Whether this node's directory has passed the check for a rollback, which `cluster::introduce`
//! makes. Until then the node takes no part in the consensus.

use tokio::sync::watch;
use tonic::Status;

#[derive(Default)]
pub(crate) struct Clearance {
    is_withheld: watch::Sender<bool>,
}

impl Clearance {
    pub(crate) fn withhold(&self) {
        self.is_withheld.send_replace(true);
    }

    pub(crate) fn grant(&self) {
        self.is_withheld.send_replace(false);
    }

    /// Fails with `UNAVAILABLE` while the clearance is withheld.
    pub(crate) fn check(&self) -> Result<(), Status> {
        if *self.is_withheld.borrow() {
            return Err(Status::unavailable(
                "this node has just started, and waits for its peers to check its directory",
            ));
        }
        Ok(())
    }

    pub(crate) async fn granted(&self) {
        let mut is_withheld = self.is_withheld.subscribe();
        // The sender lives as long as `self`.
        let _ = is_withheld.wait_for(|is_withheld| !is_withheld).await;
    }
}
