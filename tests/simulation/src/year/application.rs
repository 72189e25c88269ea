//! A program that signs in with a password, and never restarts. Its token runs out every night.
//!
//! It adds one to a counter each day, in a session that it has opened on the first. Its watch must show
//! each number once, and the key of its lease must stay.

use calamus_client::{Change, Client, Lease, Op, Session, Txn, Watch, WatchFrom};
use calamus_proto::v1::change_access_request::Change as AccessChange;
use calamus_proto::v1::{NewPassword, UserChange};

use super::{DAY, certificates, connect};
use crate::databases::{PATIENCE, fail, insist};
use crate::trace::require;

const USER: &str = "shop";
const PASSWORD: &str = "good for a year";
const COUNTER_TREE: &str = "days";
const LEASED_TREE: &str = "leased";
const KEY: &str = "key";

pub struct Application {
    client: Client,
    session: Session,
    lease: Lease,
    watch: Watch,
    days: i64,
}

impl Application {
    /// Turns access control on, and adds the users.
    pub async fn begin(admin: &Client) -> Application {
        let user = UserChange {
            name: USER.to_owned(),
            password: Some(NewPassword {
                text: PASSWORD.to_owned(),
            }),
            add_roles: vec!["admin".to_owned()],
            ..UserChange::default()
        };
        let visitor = UserChange {
            name: certificates::VISITOR.to_owned(),
            ..UserChange::default()
        };
        let changes = [
            AccessChange::Enable(UserChange::default()),
            AccessChange::AddUser(user),
            AccessChange::AddUser(visitor),
        ];
        for change in changes {
            let send = async || admin.cluster().change_access(change.clone()).await;
            insist("change the access", PATIENCE, send).await;
        }

        let client = connect(certificates::anonymous().with_password(USER, PASSWORD)).await;
        let open = async || client.session_with(10 * DAY).await;
        let session = insist("open a session", PATIENCE, open).await;
        let grant = async || client.lease(20 * DAY).await;
        let lease = insist("get a lease", PATIENCE, grant).await;
        let first =
            Txn::new()
                .then(Op::create_tree(COUNTER_TREE))
                .put_leased(LEASED_TREE, KEY, "", &lease);
        let committed = session.txn(first).await.unwrap_or_else(|error| fail(error));
        let position = committed.position().expect("it has written");
        Application {
            watch: client
                .tree(COUNTER_TREE)
                .watch(.., WatchFrom::After(position)),
            client,
            session,
            lease,
            days: 0,
        }
    }

    /// No call is repeated here, because the client must get through the night and a crash by itself.
    pub async fn work(&mut self) {
        self.days += 1;
        let add = Txn::new().then(Op::add(COUNTER_TREE, KEY, 1));
        let committed = self.session.txn(add).await;
        let committed = committed.unwrap_or_else(|error| fail(format!("an add fails: {error}")));
        let sum = committed.added(0);
        require!(sum == Some(self.days), "{} adds give {sum:?}", self.days);

        let seen = self.watch.next().await;
        let seen = seen.unwrap_or_else(|error| fail(format!("the watch has ended: {error}")));
        let changes: Vec<_> = seen.changes().collect();
        let is_the_add = matches!(changes[..], [(_, Change::Put { .. })]);
        require!(
            is_the_add && seen.txn_id == committed.txn_id,
            "the watch shows {seen:?} in place of txn {}",
            committed.txn_id
        );

        let leased = self.client.tree(LEASED_TREE).get(KEY).await;
        require!(
            matches!(leased, Ok(Some(_))) && !self.lease.remaining().is_zero(),
            "the renewed lease has {:?} left, and its key is {leased:?}",
            self.lease.remaining()
        );
    }
}
