//! What the tests of this crate share.

use std::time::Duration;

use calamus_client::{Op, Txn};
use calamus_indexing::{IndexLayer, Request, report};
use calamus_proto::v1::operation_result::Kind as ResultKind;
use calamus_proto::v1::{self, TextIndexDefinition, TextMatches, TextQuery};
use calamus_replication::error::TxnError;
use calamus_replication::layer::{Hook, Layer, LayerError, LayerTxn, Layers};
use calamus_replication::leader::rig::Rig;
use calamus_replication::version::Capability;
use prost::Message;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::kind::{Text, TextIndex};
use crate::{search, service, store};

pub type TextLayer = IndexLayer<Text>;

/// `CALAMUS_SEED` gives other runs.
pub fn seeded() -> StdRng {
    let seed = std::env::var("CALAMUS_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("CALAMUS_SEED={seed}");
    StdRng::seed_from_u64(seed)
}

/// The index `i` of the tree `t`.
pub fn definition(fields: &[&str], language: &str) -> TextIndexDefinition {
    let mut definition = TextIndexDefinition::default();
    definition.tree = "t".to_owned();
    definition.name = "i".to_owned();
    definition.fields = fields.iter().map(|field| field.to_string()).collect();
    definition.language = language.to_owned();
    definition
}

pub fn query(text: &str) -> TextQuery {
    let mut query = TextQuery::default();
    query.tree = "t".to_owned();
    query.index = "i".to_owned();
    query.query = text.to_owned();
    query.limit = 1000;
    query
}

pub fn keys(found: &TextMatches) -> Vec<String> {
    let entries = found.matches.iter().flat_map(|found| &found.entry);
    entries
        .map(|entry| String::from_utf8_lossy(&entry.key).into_owned())
        .collect()
}

/// Stands in for the layer. It has the hook but no chores, and runs a test's own code.
struct StandIn<F>(F);

impl<F> Layer for StandIn<F>
where
    F: Fn(&mut LayerTxn<'_>, &TextIndex) -> Result<(), LayerError> + Send + 'static,
{
    const NAME: &str = TextLayer::NAME;
    const HOOK: Option<Hook> = TextLayer::HOOK;
    type Request = ();
    type Response = ();

    fn run(&mut self, txn: &mut LayerTxn<'_>, (): ()) -> Result<(), LayerError> {
        let index = TextIndex::find(txn.state(), "t", "i")?.unwrap();
        self.0(txn, &index)
    }
}

pub fn layers() -> Layers {
    Layers::default().with(TextLayer::default())
}

pub struct Leader {
    pub rig: Rig,
    _directory: tempfile::TempDir,
}

impl Leader {
    pub fn new() -> Leader {
        let directory = tempfile::tempdir().unwrap();
        Leader {
            rig: Rig::new(&directory.path().join("n1"), layers()),
            _directory: directory,
        }
    }

    /// A database whose version has only the first analysis.
    pub fn before_upgrade() -> Leader {
        let directory = tempfile::tempdir().unwrap();
        Leader {
            rig: Rig::before(
                Capability::TextAnalysis2,
                &directory.path().join("n1"),
                layers(),
            ),
            _directory: directory,
        }
    }

    pub fn with_index(fields: &[&str], language: &str) -> Leader {
        let mut leader = Leader::new();
        leader.create(&definition(fields, language)).unwrap();
        leader
    }

    pub fn create(&mut self, definition: &TextIndexDefinition) -> Result<(), TxnError> {
        self.rig
            .call::<TextLayer>(&Request::create(definition, true))
            .map(drop)
    }

    pub fn index(&self) -> TextIndex {
        TextIndex::find(&self.rig.read(), "t", "i")
            .unwrap()
            .unwrap()
    }

    /// The index as a client sees it.
    pub fn described(&self) -> v1::TextIndex {
        service::describe(&self.rig.read(), self.index()).unwrap()
    }

    pub fn warnings(&self) -> String {
        self.described().status.unwrap().warnings.concat()
    }

    /// The entries of one of the index's trees.
    pub fn count(&self, part: &str) -> u64 {
        store::count(&self.rig.read(), &self.index(), part).unwrap()
    }

    /// Returns the matches of the last operation, if that is a search.
    pub fn run(
        &mut self,
        operations: impl IntoIterator<Item = Op>,
    ) -> Result<TextMatches, TxnError> {
        let txn = operations.into_iter().fold(Txn::new(), Txn::then);
        match self.rig.txn(txn.request())?.results.pop().unwrap().kind {
            Some(ResultKind::Layer(result)) => Ok(TextMatches::decode(result.response).unwrap()),
            _ => Ok(TextMatches::default()),
        }
    }

    pub fn put(&mut self, key: &str, value: impl AsRef<[u8]>) -> Result<(), TxnError> {
        self.run([Op::put("t", key, value)]).map(drop)
    }

    pub fn search(&self, query: &TextQuery) -> Result<TextMatches, TxnError> {
        Ok(search::on_snapshot(&self.rig.read(), query)?)
    }

    /// Runs `work` as a transaction of the layer, on a leader of its own.
    pub fn as_layer<F>(&mut self, work: F) -> Result<(), TxnError>
    where
        F: Fn(&mut LayerTxn<'_>, &TextIndex) -> Result<(), LayerError> + Send + 'static,
    {
        self.rig
            .change_leader(Layers::default().with(StandIn(work)));
        let result = self.rig.call::<StandIn<F>>(&());
        self.rig.change_leader(layers());
        result
    }

    /// Lets the time pass, and does all chores.
    pub fn settle(&mut self, seconds: u64) {
        self.rig.now += Duration::from_secs(seconds);
        while self.rig.chores() {}
    }

    /// What `calamus check` would report.
    pub fn faults(&self) -> String {
        let results = report::verify::<Text>(&self.rig.read()).unwrap();
        results
            .iter()
            .map(|result| result.faults.join("; "))
            .collect()
    }
}
