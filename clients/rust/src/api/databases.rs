//! Creating, listing, dropping and moving the named databases of a cluster.
//!
//! Every change names its database by the id, which is never used again. So a request that is
//! repeated after a lost answer cannot reach a later database of the same name.

use std::time::Duration;

use calamus_proto::is_database_id;
use calamus_proto::v1::{
    ConfigureDatabaseRequest, CreateDatabaseRequest, DatabaseConnections, DatabaseInfo,
    DatabaseState, DropDatabaseRequest, EndConnectionsRequest, ListConnectionsRequest,
    ListDatabasesRequest, MoveDatabaseRequest, RewindDatabaseRequest, UndropDatabaseRequest,
};
use rand::RngExt;
use tokio::time::{Instant, sleep};
use tonic::Code;

use crate::api::client::Client;
use crate::model::options::{MAX_TIMEOUT, Options, ReadFrom};
use crate::model::outcome::{Failure, ReadError, TxnError};
use crate::model::process::fresh_rng;
use crate::retries::boxed::Call;
use crate::retries::call::{IfUnknown, rpc};
use crate::transport::attempt_error::{NO_SUCH_DATABASE, TIMEOUT};

/// The pause between two looks at a change. The node has waited for a quick one already.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// These calls need a client of the database `default`. Each `database` is a name or an id.
impl Client {
    /// Creates a database, and waits until it is ready. A restore has no time limit. If the future
    /// is dropped, the cluster continues the creation.
    ///
    /// # Errors
    /// [`TxnError::NotCommitted`] if the request is refused, or with the reason `creation_failed`.
    /// [`TxnError::Unknown`] if the database is not ready within the deadline.
    pub async fn create_database(
        &self,
        mut request: CreateDatabaseRequest,
    ) -> Result<DatabaseInfo, TxnError> {
        if request.id.is_empty() {
            request.id = draw_id();
        }
        let limit = match request.source {
            Some(_) => MAX_TIMEOUT,
            None => self.options().deadline,
        };
        let call = rpc!(databases.create, request.clone());
        let is_pending = |info: &DatabaseInfo| info.state() == DatabaseState::Creating;
        ready(self.change_database(call, is_pending, limit).await?)
    }

    /// Returns a database to an earlier moment, and waits without a time limit. It keeps its name,
    /// routes and quotas, and gets a new id, so its clients must connect again. The former state
    /// stays as a dropped database. If the future is dropped, the cluster continues the rewind.
    ///
    /// # Errors
    /// [`TxnError::NotCommitted`] if the request is refused, or with the reason `creation_failed` if
    /// the moment cannot be restored. The database is then unchanged.
    pub async fn rewind_database(
        &self,
        mut request: RewindDatabaseRequest,
    ) -> Result<DatabaseInfo, TxnError> {
        request.database = self.database_id(&request.database, is_in_use).await?;
        if request.id.is_empty() {
            request.id = draw_id();
        }
        let call = rpc!(databases.rewind, request.clone());
        let is_pending = |info: &DatabaseInfo| info.state() == DatabaseState::Creating;
        ready(self.change_database(call, is_pending, MAX_TIMEOUT).await?)
    }

    /// Lists all databases but `default`, sorted by name. Dropped ones are listed until they are
    /// deleted. This opens no database.
    ///
    /// # Errors
    /// If the call is refused, or no node answers within the deadline.
    pub async fn databases(&self) -> Result<Vec<DatabaseInfo>, ReadError> {
        self.list_databases("").await.map_err(ReadError)
    }

    /// Describes a database. A name means a dropped one only if no other has that name.
    ///
    /// # Errors
    /// As [`Self::databases`], with the reason `no_such_database`, or if the name can mean several
    /// dropped databases.
    pub async fn database_info(&self, database: &str) -> Result<DatabaseInfo, ReadError> {
        let listed = self.list_databases(database).await.map_err(ReadError)?;
        choose(listed, database, is_in_use).map_err(ReadError)
    }

    /// Drops a database, and waits until it can commit no further write. The drop can be undone for
    /// the time `keep`, which is a day by default.
    ///
    /// # Errors
    /// If the request is refused, or has no effect within the deadline.
    pub async fn drop_database(
        &self,
        database: &str,
        keep: Option<Duration>,
    ) -> Result<DatabaseInfo, TxnError> {
        let mut request = DropDatabaseRequest::default();
        request.database = self.database_id(database, is_in_use).await?;
        request.keep_seconds = keep.map(|time| time.as_secs_f64().ceil() as u64);
        let call = rpc!(databases.drop_database, request.clone());
        let is_pending = |info: &DatabaseInfo| info.state() == DatabaseState::Dropping;
        let limit = self.options().deadline;
        self.change_database(call, is_pending, limit).await
    }

    /// Undoes a drop. If several dropped databases have the name, give the id of one.
    ///
    /// # Errors
    /// If the database is deleted already, the name is taken, or the outcome is unknown.
    pub async fn undrop_database(
        &self,
        database: &str,
        new_name: Option<&str>,
    ) -> Result<DatabaseInfo, TxnError> {
        let mut request = UndropDatabaseRequest::default();
        request.database = self.database_id(database, is_dropped).await?;
        request.new_name = new_name.unwrap_or_default().to_owned();
        let call = rpc!(databases.undrop, request.clone());
        let limit = self.options().deadline;
        self.change_database(call, is_dropped, limit).await
    }

    /// Moves the copies of a database to the nodes with these names, and waits without a time
    /// limit. With no names, the cluster chooses the nodes. If the future is dropped, the cluster
    /// continues the move.
    ///
    /// # Errors
    /// If the request is refused, the database is dropped meanwhile, or no node answers.
    pub async fn move_database(
        &self,
        database: &str,
        nodes: &[&str],
    ) -> Result<DatabaseInfo, TxnError> {
        let mut request = MoveDatabaseRequest::default();
        request.database = self.database_id(database, is_in_use).await?;
        request.nodes = nodes.iter().map(ToString::to_string).collect();
        let call = rpc!(databases.r#move, request.clone());
        let is_pending = |info: &DatabaseInfo| info.is_moving && is_in_use(info);
        ready(self.change_database(call, is_pending, MAX_TIMEOUT).await?)
    }

    /// Changes the quotas of a database, its number of copies, or its routes for etcd's API. It also
    /// suspends or resumes one.
    ///
    /// # Errors
    /// If the request is refused, or its outcome is unknown.
    pub async fn configure_database(
        &self,
        mut request: ConfigureDatabaseRequest,
    ) -> Result<DatabaseInfo, TxnError> {
        request.database = self.database_id(&request.database, is_in_use).await?;
        let call = rpc!(databases.configure, request.clone());
        let limit = self.options().deadline;
        self.change_database(call, |_| false, limit).await
    }

    /// The clients that are connected to a database, on all members. The database may be `default`.
    ///
    /// # Errors
    /// If there is no such database, or the request is refused.
    pub async fn connections(&self, database: &str) -> Result<DatabaseConnections, ReadError> {
        let retrier = self.retrier.with_options(Options {
            read_from: ReadFrom::Leader,
            attempt_timeout: self.options().deadline,
            ..self.options().clone()
        });
        let mut request = ListConnectionsRequest::default();
        request.database = database.to_owned();
        let call = rpc!(databases.list_connections, request.clone());
        retrier.read_unhedged(call).await
    }

    /// Closes the connections of a database's clients that match `request`, and returns them. Those
    /// clients may connect again.
    ///
    /// # Errors
    /// If the request is refused, or its outcome is unknown.
    pub async fn end_connections(
        &self,
        request: EndConnectionsRequest,
    ) -> Result<DatabaseConnections, TxnError> {
        let patient = self.retrier.with_options(Options {
            attempt_timeout: self.options().deadline,
            ..self.options().clone()
        });
        let call = rpc!(databases.end_connections, request.clone());
        patient.write(IfUnknown::Repeat, call).await
    }

    async fn list_databases(&self, database: &str) -> Result<Vec<DatabaseInfo>, Failure> {
        // A replica has no catalog to answer from.
        let retrier = self.retrier.with_options(Options {
            read_from: ReadFrom::Leader,
            ..self.options().clone()
        });
        let mut request = ListDatabasesRequest::default();
        request.database = database.to_owned();
        let call = rpc!(databases.list, request.clone());
        let answer = retrier.read_unhedged(call).await;
        match answer {
            Ok(response) => Ok(response.databases),
            Err(ReadError(failure)) => Err(advise_upgrade(failure)),
        }
    }

    async fn database_id(
        &self,
        database: &str,
        is_preferred: fn(&DatabaseInfo) -> bool,
    ) -> Result<String, TxnError> {
        if is_database_id(database) {
            return Ok(database.to_owned());
        }
        let listed = self.list_databases(database).await;
        let chosen = listed.and_then(|listed| choose(listed, database, is_preferred));
        chosen.map(|info| info.id).map_err(TxnError::NotCommitted)
    }

    /// Sends a change, and waits while the database `is_pending`.
    async fn change_database(
        &self,
        call: impl Call<DatabaseInfo>,
        is_pending: fn(&DatabaseInfo) -> bool,
        limit: Duration,
    ) -> Result<DatabaseInfo, TxnError> {
        let begun = Instant::now();
        // The node may wait for the effect longer than a usual attempt lasts.
        let patient = self.retrier.with_options(Options {
            attempt_timeout: self.options().deadline,
            ..self.options().clone()
        });
        let mut info = match patient.write(IfUnknown::Repeat, call).await {
            Err(TxnError::NotCommitted(failure)) => {
                return Err(TxnError::NotCommitted(advise_upgrade(failure)));
            }
            answer => answer?,
        };

        while is_pending(&info) {
            if begun.elapsed() >= limit {
                return Err(TxnError::Unknown(unfinished(&info.name)));
            }
            sleep(POLL_INTERVAL).await;
            let answer = self.database_info(&info.id).await;
            match answer {
                Ok(newer) => info = newer,
                Err(ReadError(failure)) if failure.reason == NO_SUCH_DATABASE => {
                    info.set_state(DatabaseState::Deleting);
                }
                Err(ReadError(failure)) => return Err(TxnError::Unknown(failure)),
            }
        }
        Ok(info)
    }
}

fn draw_id() -> String {
    let id: [u8; 16] = fresh_rng().random();
    hex::encode(id)
}

fn is_in_use(info: &DatabaseInfo) -> bool {
    matches!(info.state(), DatabaseState::Creating | DatabaseState::Ready)
}

fn is_dropped(info: &DatabaseInfo) -> bool {
    matches!(
        info.state(),
        DatabaseState::Dropping | DatabaseState::Dropped
    )
}

/// Picks among the databases that have had a name: the only preferred one, or else the only one.
fn choose(
    mut listed: Vec<DatabaseInfo>,
    database: &str,
    is_preferred: fn(&DatabaseInfo) -> bool,
) -> Result<DatabaseInfo, Failure> {
    listed.retain(|info| info.name == database || info.id == database);
    if listed.iter().any(is_preferred) {
        listed.retain(is_preferred);
    }
    if listed.len() > 1 {
        let message = format!(
            "{} dropped databases are called {database:?}; give the id of one, which `calamus \
             database list {database}` shows",
            listed.len()
        );
        return Err(Failure::new("refused", message, Code::FailedPrecondition));
    }
    listed.pop().ok_or_else(|| {
        let message = format!(
            "there is no database {database:?}; `calamus database list` shows the databases"
        );
        Failure::new(NO_SUCH_DATABASE, message, Code::NotFound)
    })
}

/// Fails unless a creation or a move has left the database ready.
fn ready(info: DatabaseInfo) -> Result<DatabaseInfo, TxnError> {
    if info.state() == DatabaseState::Ready {
        return Ok(info);
    }
    let name = &info.name;
    if info.state() == DatabaseState::Failed || !info.failure.is_empty() {
        let verb = if info.replaces.is_empty() {
            "created"
        } else {
            "rewound"
        };
        let message = format!("the database {name:?} was not {verb}: {}", info.failure);
        let failure = Failure::new("creation_failed", message, Code::FailedPrecondition);
        return Err(TxnError::NotCommitted(failure));
    }
    let message = format!("the database {name:?} was dropped meanwhile");
    let failure = Failure::new(NO_SUCH_DATABASE, message, Code::NotFound);
    Err(TxnError::Unknown(failure))
}

fn unfinished(name: &str) -> Failure {
    let message = format!(
        "the cluster has accepted the change, and is still working on it; `calamus database list \
         {name}` shows the progress"
    );
    Failure::new(TIMEOUT, message, Code::DeadlineExceeded)
}

fn advise_upgrade(mut failure: Failure) -> Failure {
    if failure.reason == "unimplemented" {
        failure.message =
            "the node serves only the default database, or lacks this call; upgrade it".to_owned();
    }
    failure
}
