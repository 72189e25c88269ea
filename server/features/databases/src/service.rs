//! `calamus.v1.Databases`. Any member serves it: a change is a transaction in `default`.

use std::cmp::Reverse;
use std::fmt::Debug;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use calamus_host::access::Caller;
use calamus_host::access::first_user::first_policy;
use calamus_host::backups::{folders, restore};
use calamus_host::catalog::{
    Catalog, Change, Entry, EntryRules, State, begin_incarnation, loses_claim,
};
use calamus_host::database::{Database, NamedDatabases};
use calamus_host::service::{Reply, reply};
use calamus_host::version::Upkeep;
use calamus_proto::DEFAULT_DATABASE;
use calamus_proto::copies::v1::ExchangeRequest;
use calamus_proto::v1::databases_server::Databases;
use calamus_proto::v1::{
    ConfigureDatabaseRequest, CreateDatabaseRequest, DatabaseConnections, DatabaseInfo,
    DatabaseSource, DropDatabaseRequest, EndConnectionsRequest, ListConnectionsRequest,
    ListDatabasesRequest, ListDatabasesResponse, MoveDatabaseRequest, Privilege,
    RewindDatabaseRequest, UndropDatabaseRequest,
};
use calamus_replication::error::{TxnError, reason};
use calamus_replication::version::{self, Capability};
use tokio::sync::Mutex;
use tonic::Request;

use crate::authorities::{self, TrustedBy};
use crate::info::{Survey, is_moving};
use crate::nodes::Nodes;
use crate::{endpoints, rules};

/// How long a change waits for its effect.
const EFFECT_LIMIT: Duration = Duration::from_secs(2);

pub struct DatabasesService {
    pub database: Arc<Database>,
    /// Held during a commit. Creations conflict with each other, so it is cheaper that they queue.
    committing: Mutex<()>,
}

#[calamus_proto::service]
impl Databases for DatabasesService {
    async fn create(&self, request: Request<CreateDatabaseRequest>) -> Reply<DatabaseInfo> {
        reply(self.try_create(request).await)
    }

    async fn list(&self, request: Request<ListDatabasesRequest>) -> Reply<ListDatabasesResponse> {
        reply(self.try_list(request).await)
    }

    async fn drop_database(&self, request: Request<DropDatabaseRequest>) -> Reply<DatabaseInfo> {
        reply(self.try_drop(request).await)
    }

    async fn undrop(&self, request: Request<UndropDatabaseRequest>) -> Reply<DatabaseInfo> {
        reply(self.try_undrop(request).await)
    }

    async fn r#move(&self, request: Request<MoveDatabaseRequest>) -> Reply<DatabaseInfo> {
        reply(self.try_move(request).await)
    }

    async fn configure(&self, request: Request<ConfigureDatabaseRequest>) -> Reply<DatabaseInfo> {
        reply(self.try_configure(request).await)
    }

    async fn rewind(&self, request: Request<RewindDatabaseRequest>) -> Reply<DatabaseInfo> {
        reply(self.try_rewind(request).await)
    }

    async fn list_connections(
        &self,
        request: Request<ListConnectionsRequest>,
    ) -> Reply<DatabaseConnections> {
        let mut wanted = EndConnectionsRequest::default();
        wanted.database = request.into_inner().database;
        reply(self.ask_for_connections(wanted, false).await)
    }

    async fn end_connections(
        &self,
        request: Request<EndConnectionsRequest>,
    ) -> Reply<DatabaseConnections> {
        match self.permit(request).await {
            Ok(wanted) => reply(self.ask_for_connections(wanted, true).await),
            Err(error) => reply(Err(error)),
        }
    }
}

type Changed = Result<DatabaseInfo, TxnError>;

/// An undrop may be too urgent to wait for an upgrade.
fn with_way_out(mut refusal: TxnError) -> TxnError {
    refusal.message += "; before that upgrade, start or remove each member that does not answer; \
                        a dropped database is still deleted at the time that `calamus database \
                        list` shows";
    refusal
}

impl DatabasesService {
    async fn try_create(&self, request: Request<CreateDatabaseRequest>) -> Changed {
        let caller = Caller::of(&request);
        let mut request = self.permit(request).await?;
        if let Some(source) = &request.source {
            // If the backup gets a first user, that one can read all of it.
            caller.require(|rights| rights.has(Privilege::Backup))?;
            self.check_target(&source.target)?;
        }
        if request.id.is_empty() {
            request.id = format!("{:032x}", rand::random::<u128>());
        }
        let mut draft = rules::draft(&request)?;
        self.check_first_authorities(&caller, &request)?;
        draft.first_policy = first_policy(&self.database.access, &caller, &request.admin)?.into();
        if let Some(source) = &mut draft.source {
            draft.needs_own_users = self.is_kept_from(&caller, source).await?;
            let inherited = self.authorities_of(source).await?;
            if !inherited.is_empty() && draft.client_authorities.is_empty() {
                draft.client_authorities = inherited;
                if !caller.is_node() {
                    // The authority's certificates must stand for the same users as in the source.
                    draft.first_policy = Bytes::new();
                }
            }
        }

        let node = &self.database.node;
        Upkeep::Default(node).refresh().await;
        version::require(&node.engine().read(), Capability::NamedDatabases)?;

        let survey = self.ask_members().await?;
        if !draft.client_authorities.is_empty() {
            survey.require_tenancy(authorities::SUBJECT)?;
        }
        let rule = |catalog: &Catalog| {
            let entry = rules::create(catalog, &self.nodes(catalog, &survey), &draft, self.now())?;
            endpoints::check_ports(&entry, catalog, &survey)?;
            Ok(entry)
        };
        self.change(rule, |entry| entry.state() != State::Creating)
            .await
    }

    /// The authorities of the database that has written the backups, while the catalog has it.
    async fn authorities_of(&self, source: &DatabaseSource) -> Result<Vec<Bytes>, TxnError> {
        let catalog = self.named()?.store().current().await?;
        let folder = rules::folder_of(&catalog, &source.database).unwrap_or_default();
        let entry = folders::parse(&folder).and_then(|(_, id)| catalog.get(id));
        let authorities = entry.map(|entry| entry.client_authorities.clone());
        Ok(authorities.unwrap_or_default())
    }

    fn check_first_authorities(
        &self,
        caller: &Caller,
        request: &CreateDatabaseRequest,
    ) -> Result<(), TxnError> {
        if request.client_authorities.is_empty() {
            return Ok(());
        }
        let access = &self.database.access;
        authorities::check(&request.client_authorities, access)?;
        if request.source.is_some() && !caller.is_node() {
            let text = "client authorities: they would let the caller read the backup; nothing was \
                        changed; omit them, because a restore keeps those of its source";
            return Err(TxnError::invalid(reason::PERMISSION_DENIED, text));
        }
        if request.admin.is_empty() && access.is_on(&*access.policy()?) {
            let text = "admin: the caller's certificate will not be valid in this database; nothing \
                        was changed; name the first user with --admin, such as \
                        kube-apiserver-etcd-client";
            return Err(TxnError::invalid(reason::INVALID, text));
        }
        Ok(())
    }

    async fn try_rewind(&self, request: Request<RewindDatabaseRequest>) -> Changed {
        let caller = Caller::of(&request);
        let mut request = self.permit(request).await?;
        caller.require(|rights| rights.has(Privilege::Backup))?;
        if request.id.is_empty() {
            request.id = format!("{:032x}", rand::random::<u128>());
        }
        request.target = rules::rewind::target_of(&request, &self.database.targets.borrow())?;
        self.check_target(&request.target)?;

        let catalog = self.named()?.store().current().await?;
        let is_repeated = catalog.get(&request.id).is_some();
        let mut needs_own_users = false;
        if !is_repeated {
            needs_own_users = self.prepare_rewind(&caller, &catalog, &mut request).await?;
        }
        let survey = self.ask_members().await?;
        let rule = |catalog: &Catalog| {
            let nodes = self.nodes(catalog, &survey);
            let mut new = rules::rewind::rewind(catalog, &nodes, &request, self.now())?;
            new.needs_own_users |= needs_own_users;
            Ok(new)
        };
        self.change(rule, |entry| entry.state() != State::Creating)
            .await
    }

    /// Fixes the database and the moment of `request`, so that the rewind is the one that was judged.
    /// Returns whether it must fail if the backup has no access control.
    async fn prepare_rewind(
        &self,
        caller: &Caller,
        catalog: &Catalog,
        request: &mut RewindDatabaseRequest,
    ) -> Result<bool, TxnError> {
        let (old, mut source) = rules::rewind::source_of(catalog, request, self.now())?;
        request.database.clone_from(&old.id);
        request.to_time_micros = source.to_time_micros;
        request.micros_ago = None;

        let survey = self.ask_about(&*self.named()?, &[old]).await;
        version::require(
            &self.database.node.engine().read(),
            Capability::Incarnations,
        )?;
        if !survey.can_repair() {
            let text = "a node is of an older release, which cannot rewind; nothing was changed; \
                        upgrade it, or use `calamus restore --as`";
            return Err(TxnError::invalid(reason::UPGRADE_NEEDED, text));
        }
        let is_open_to_all = survey.access_control(old) == Some(false);
        if self.database.access.allows_plain() {
            return Ok(false);
        }
        if !is_open_to_all {
            return Ok(true);
        }
        // Its own predecessors were made by rewinds that were judged in the same way.
        Ok(old.predecessors.is_empty() && self.is_kept_from(caller, &mut source).await?)
    }

    async fn try_drop(&self, request: Request<DropDatabaseRequest>) -> Changed {
        let request = self.permit(request).await?;
        let rule =
            |catalog: &Catalog, stamp| rules::drop_database(catalog, &request, self.now(), stamp);
        // A request that is refused must write nothing, not even a stamp.
        rule(&*self.named()?.store().current().await?, None)?;
        let mut stamp = None;
        if request.keep_seconds != Some(0) {
            stamp = self.database.host.ages.stamp(&self.database.node).await?;
        }
        let rule = |catalog: &Catalog| rule(catalog, stamp);
        self.change(rule, |entry| entry.state() != State::Dropping)
            .await
    }

    async fn try_undrop(&self, request: Request<UndropDatabaseRequest>) -> Changed {
        let request = self.permit(request).await?;
        let rule = |catalog: &Catalog| {
            let nodes = self.nodes(catalog, &Survey::default());
            rules::undrop(catalog, &nodes, &request)
        };
        self.change_claims(rule).await
    }

    async fn try_move(&self, request: Request<MoveDatabaseRequest>) -> Changed {
        let request = self.permit(request).await?;
        let survey = self.ask_members().await?;
        let rule = |catalog: &Catalog| {
            rules::move_database(catalog, &self.nodes(catalog, &survey), &request, self.now())
        };
        self.change(rule, |entry| !is_moving(entry)).await
    }

    async fn try_configure(&self, request: Request<ConfigureDatabaseRequest>) -> Changed {
        let request = self.permit(request).await?;
        let suspends = request.suspended == Some(true);
        let mut survey = Survey::default();
        if suspends || request.etcd.is_some() || request.copies.is_some() {
            survey = self.ask_members().await?;
        }
        if suspends {
            survey.require_tenancy("suspensions")?;
        }
        let rule = |catalog: &Catalog| {
            let mut entry = rules::configure(catalog, &request)?;
            endpoints::check_ports(&entry, catalog, &survey)?;
            if let Some(copies) = request.copies {
                rules::set_copies(
                    &mut entry,
                    copies,
                    &self.nodes(catalog, &survey),
                    self.now(),
                )?;
            }
            Ok(entry)
        };
        self.change_claims(rule).await
    }

    /// With `ends`, the members also close the connections that they list.
    async fn ask_for_connections(
        &self,
        mut wanted: EndConnectionsRequest,
        ends: bool,
    ) -> Result<DatabaseConnections, TxnError> {
        let named = self.named()?;
        if !wanted.address.is_empty() && wanted.address.parse::<IpAddr>().is_err() {
            let text = "address: it is no IP address; nothing was changed; give one without a port";
            return Err(TxnError::invalid(reason::INVALID, text));
        }
        if wanted.database == DEFAULT_DATABASE && ends {
            let text = "the connections of `default` include those of operators; nothing was changed; \
                        remove the user instead, which ends its calls";
            return Err(TxnError::invalid(reason::REFUSED, text));
        }
        if wanted.database != DEFAULT_DATABASE {
            // An overloaded cluster may have no quorum, and the applied catalog is enough here.
            let catalog = named.store().applied();
            wanted.database = rules::find(&catalog, &wanted.database)?.id.clone();
        }
        let request = ExchangeRequest {
            connections: Some(wanted),
            end_connections: ends,
            ..ExchangeRequest::default()
        };
        let survey = Survey::take(&self.database, &*named, request).await;

        let mut all = DatabaseConnections::default();
        all.unconfirmed = survey.without_tenancy();
        for of_node in survey
            .tenancy
            .into_values()
            .filter_map(|one| one.connections)
        {
            all.clients.extend(of_node.clients);
            all.omitted_connections += of_node.omitted_connections;
        }
        all.clients.sort_by_key(|one| Reverse(one.connections));
        Ok(all)
    }

    async fn try_list(
        &self,
        request: Request<ListDatabasesRequest>,
    ) -> Result<ListDatabasesResponse, TxnError> {
        let named = self.named()?;
        let catalog = named.store().current().await?;
        let chosen = &request.get_ref().database;
        let mut entries: Vec<&Entry> = if chosen.is_empty() {
            catalog.entries().map(|entry| &**entry).collect()
        } else {
            rules::matching(&catalog, chosen)?
        };
        // A client that looks a name up expects one database in use.
        entries.retain(|entry| entry.rewind.is_none() || entry.name != *chosen);
        // Among those of one name, the one that has it now comes first, and then the newest.
        entries.sort_by_cached_key(|entry| {
            let is_former = entry.claims().is_empty() || entry.rewind.is_some();
            (entry.name.clone(), is_former, Reverse(entry.created_micros))
        });

        let mut response = ListDatabasesResponse::default();
        if !entries.is_empty() {
            let survey = self.ask_about(&*named, &entries).await;
            let trusted_by = TrustedBy::of(&catalog);
            for entry in entries {
                let mut info = survey.describe(entry);
                trusted_by.count_others(&mut info.client_authorities, entry);
                response.databases.push(info);
            }
        }
        // The check follows the reads, so that nothing from after a revocation leaves the node.
        Caller::of(&request).check_privilege()?;
        Ok(response)
    }
}

/// The steps that the calls share.
impl DatabasesService {
    /// `default` is that database.
    pub fn of(default: &Arc<Database>) -> DatabasesService {
        DatabasesService {
            database: default.clone(),
            committing: Mutex::default(),
        }
    }

    fn named(&self) -> Result<Arc<dyn NamedDatabases>, TxnError> {
        if self.database.node.is_replica() {
            return Err(self.database.node.refer_to_members());
        }
        self.database.host.named().ok_or_else(|| {
            let text = "this node serves only the database `default`; ask a member that runs \
                        `calamus serve`";
            TxnError::invalid(reason::REFUSED, text)
        })
    }

    /// Names the subject for the audit log, and checks the privilege again by the current policy.
    async fn permit<T: Debug>(&self, request: Request<T>) -> Result<T, TxnError> {
        let caller = Caller::of(&request);
        caller.about(|| format!("{:?}", request.get_ref()));
        self.named()?;
        caller.require_current(|_| Ok(())).await?;
        Ok(request.into_inner())
    }

    fn check_target(&self, name: &str) -> Result<(), TxnError> {
        match self.database.targets.borrow().location(name) {
            Ok(_) => Ok(()),
            Err(error) => Err(TxnError::invalid(reason::NO_SUCH_TARGET, error.to_string())),
        }
    }

    /// Whether the data of `source` may be only for its own users by now. It resolves the source, so
    /// that the restore reads the database that was judged.
    async fn is_kept_from(
        &self,
        caller: &Caller,
        source: &mut DatabaseSource,
    ) -> Result<bool, TxnError> {
        let access = &self.database.access;
        if source.database == DEFAULT_DATABASE || caller.is_node() || access.allows_plain() {
            return Ok(false);
        }
        let named = self.named()?;
        let catalog = named.store().current().await?;
        if let Ok(folder) = rules::folder_of(&catalog, &source.database) {
            source.database = folder;
        }
        // An admin can turn the access control of `default` off, but its policy stays.
        let is_kept_in_doubt = access.policy()?.version() != 0;
        let entry = folders::parse(&source.database).and_then(|(_, id)| catalog.get(id));
        let Some(entry) = entry else {
            return Ok(is_kept_in_doubt);
        };
        let survey = self.ask_about(&*named, &[&**entry]).await;
        match survey.access_control(entry) {
            Some(true) => Ok(true),
            Some(false) if is_kept_in_doubt => Ok(!self.has_written(entry, source).await?),
            Some(false) | None => Ok(is_kept_in_doubt),
        }
    }

    /// Whether the backups of `source` are those of `entry`, and not of an earlier database with its
    /// id.
    async fn has_written(&self, entry: &Entry, source: &DatabaseSource) -> Result<bool, TxnError> {
        let cluster_id = entry.founding.clone().unwrap_or_default().cluster_id;
        let targets = self.database.targets.borrow().clone();
        let source = source.clone();
        let compare = move || restore::is_of_cluster(&source, &targets, &cluster_id);
        let why = match tokio::task::spawn_blocking(compare).await {
            Ok(Ok(is_own)) => return Ok(is_own),
            Ok(Err(failure)) => failure.why,
            Err(error) => error.to_string(),
        };
        let text = format!("cannot list the backups: {why}; nothing was changed; check the target");
        Err(TxnError::invalid(reason::REFUSED, text))
    }

    fn now(&self) -> u64 {
        self.database.node.wall_clock().micros()
    }

    fn nodes(&self, catalog: &Catalog, survey: &Survey) -> Nodes {
        let members = self.database.node.members();
        let is_live = |name: &str| survey.has_answer_of(name);
        let named = self.database.host.named();
        let zone_of = |name: &str| named.as_ref()?.neighbours().zone_of(name);
        Nodes::new(catalog, &members, is_live, self.now()).with_zones(zone_of)
    }

    pub async fn ask_members(&self) -> Result<Survey, TxnError> {
        let named = self.named()?;
        Ok(Survey::take(&self.database, &*named, ExchangeRequest::default()).await)
    }

    async fn ask_about(&self, named: &dyn NamedDatabases, entries: &[&Entry]) -> Survey {
        let mut request = ExchangeRequest {
            describe: true,
            observe: true,
            ..ExchangeRequest::default()
        };
        if let [entry] = entries {
            request.describe_ids.push(entry.id.clone());
        }
        Survey::take(&self.database, named, request).await
    }

    /// As [`Self::change`], for a rule that may take the name or a route from its entry.
    ///
    /// Before version 5, nothing stops a node that misses the change. So all members must answer.
    async fn change_claims(&self, rule: impl Fn(&Catalog) -> Result<Entry, TxnError>) -> Changed {
        let node = &self.database.node;
        let require_version = || version::require(&node.engine().read(), Capability::Incarnations);
        let mut all_answer = false;
        if require_version().is_err() {
            let survey = self.ask_members().await?;
            all_answer = node
                .members()
                .iter()
                .all(|member| survey.has_answer_of(&member.name));
        }

        let fenced_rule = |catalog: &Catalog| {
            let mut after = rule(catalog)?;
            let before = catalog.get(&after.id).expect("the rule has found it");
            if loses_claim(before, &after) {
                match require_version() {
                    Ok(()) => begin_incarnation(before, &mut after)?,
                    Err(_) if all_answer => {}
                    Err(refusal) => return Err(with_way_out(refusal.into())),
                }
            }
            Ok(after)
        };
        self.change(fenced_rule, |entry| entry.reserved.is_none())
            .await
    }

    /// Commits the entry that `rule` returns, and describes it once the change has its effect, or
    /// after [`EFFECT_LIMIT`]. Nothing fails after the commit.
    pub async fn change(
        &self,
        rule: impl Fn(&Catalog) -> Result<Entry, TxnError>,
        has_effect: fn(&Entry) -> bool,
    ) -> Changed {
        let named = self.named()?;
        let store = named.store();
        let mut entry = Entry::default();
        let decide = |catalog: &Catalog| {
            entry = rule(catalog)?;
            Ok(Change::Put(Box::new(entry.clone())))
        };
        let turn = self.committing.lock().await;
        store.change(decide).await?;
        drop(turn);

        let mut versions = store.subscribe();
        let is_done = |found: &Arc<Catalog>| found.get(&entry.id).is_none_or(|now| has_effect(now));
        // After a timeout, the answer shows how far the change has come.
        let _ = tokio::time::timeout(EFFECT_LIMIT, versions.wait_for(is_done)).await;

        match store.applied().get(&entry.id) {
            Some(newest) => entry = Entry::clone(newest),
            None => entry.set_state(State::Deleting),
        }
        let mut info = self.ask_about(&*named, &[&entry]).await.describe(&entry);
        TrustedBy::of(&store.applied()).count_others(&mut info.client_authorities, &entry);
        Ok(info)
    }
}
