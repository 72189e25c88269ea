//! Exchanges a password for a token, and checks tokens. An unknown name gets the answers of a known one, after the same
//! work.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_disk::ids::ClusterId;
use calamus_proto::v1::{SignInRequest, SignInResponse};
use calamus_replication::error::{TxnError, reason};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::Access;
use super::change::MAX_NAME_BYTES;
use super::password::{self, Claims, PASSWORD_BYTES, Verifier};
use super::policy::Policy;
use super::throttle::Throttle;
use crate::peer::clock;

/// Passwords that are hashed at once. Each takes a processor and 19 MiB.
const HASHERS: usize = 2;
/// Sign-ins that may wait for a hasher: a few seconds' work.
const WAITING: usize = 256;
/// One address, even with a right password, must not keep the others from signing in.
const WAITING_BY_ADDRESS: usize = 16;
/// The most checked tokens that are remembered. A check costs as much as a put.
const KNOWN_TOKENS: usize = 20_000;
/// A token is a signature, an expiry and a user's name, in hex.
const MAX_TOKEN_BYTES: usize = 2 * (72 + MAX_NAME_BYTES);

/// A token whose signature is right. It holds while its user has this key.
pub struct Token {
    pub claims: Claims,
    pub public_key: Vec<u8>,
}

pub struct SignIns {
    cluster: ClusterId,
    lifetime: Duration,
    hashers: Arc<Semaphore>,
    /// The address of each password that waits or is being hashed.
    waiting: Mutex<Vec<IpAddr>>,
    throttle: Mutex<Throttle>,
    known: Mutex<HashMap<Box<[u8]>, Arc<Token>>>,
    stand_in: Verifier,
}

impl SignIns {
    pub fn new(cluster: ClusterId, lifetime: Duration) -> SignIns {
        let (hashers, (waiting, throttle, known)) = (Arc::new(Semaphore::new(HASHERS)), Default::default());
        SignIns { cluster, lifetime, hashers, waiting, throttle, known, stand_in: Verifier::matching_nothing() }
    }

    fn verifier<'a>(&'a self, policy: &'a Policy, name: &str) -> &'a Verifier {
        policy.user(name).and_then(|(user, _)| user.verifier.as_ref()).unwrap_or(&self.stand_in)
    }

    fn check_throttle(&self, name: &str, from: IpAddr) -> Result<(), TxnError> {
        slow_down(self.throttle.lock().wait(name, from, Instant::now()))
    }

    /// Runs `work` on a blocking thread, as one of the [`HASHERS`].
    async fn hash<T: Send + 'static>(
        &self,
        from: IpAddr,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, TxnError> {
        let busy = || TxnError::not_committed(reason::OVERLOADED, "too many sign-ins are waiting; try again shortly");
        let _waiting = Waiting::enter(&self.waiting, from).ok_or_else(busy)?;
        let hasher = self.hashers.clone().acquire_owned().await;
        tokio::task::spawn_blocking(move || (work(), drop(hasher)).0).await.map_err(|_| busy())
    }
}

/// A place in the queue for the hashers.
struct Waiting<'a>(&'a Mutex<Vec<IpAddr>>, IpAddr);

impl<'a> Waiting<'a> {
    fn enter(queue: &'a Mutex<Vec<IpAddr>>, from: IpAddr) -> Option<Self> {
        let mut all = queue.lock();
        let has_room = all.len() < WAITING && all.iter().filter(|one| **one == from).count() < WAITING_BY_ADDRESS;
        has_room.then(|| {
            all.push(from);
            Waiting(queue, from)
        })
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut all = self.0.lock();
        let at = all.iter().position(|one| *one == self.1).expect("it has entered");
        all.swap_remove(at);
    }
}

fn slow_down(wait: Duration) -> Result<(), TxnError> {
    if wait.is_zero() {
        return Ok(());
    }
    let seconds = wait.as_secs() + 1;
    let text = format!("too many sign-ins of this name or from this address have failed; try again in {seconds} s");
    Err(TxnError::not_committed(reason::SLOW_DOWN, text))
}

pub fn bad_token() -> TxnError {
    let text = "the token is not valid: it has expired, or its user's password has changed; sign in again";
    TxnError::not_committed(reason::BAD_TOKEN, text)
}

impl Access {
    pub async fn sign_in(self: &Arc<Self>, request: SignInRequest, from: IpAddr) -> Result<SignInResponse, TxnError> {
        let wrong = || TxnError::invalid(reason::BAD_CREDENTIALS, "the name or the password is wrong");
        let SignInRequest { user, password } = request;
        if user.len() > MAX_NAME_BYTES || password.len() > *PASSWORD_BYTES.end() {
            return Err(wrong());
        }
        self.check_caught_up()?;
        self.sign_ins.check_throttle(&user, from)?;
        let access = self.clone();
        // The failure is recorded here, so that it counts even if the caller has gone, and before the next guess begins.
        let check = move || {
            let (sign_ins, policy) = (&access.sign_ins, access.policy()?);
            sign_ins.check_throttle(&user, from)?;
            let lifetime_ms = sign_ins.lifetime.as_millis() as u64;
            let claims = Claims { user, expires_micros: clock::now_micros() + lifetime_ms * 1000 };
            let token = sign_ins.verifier(&policy, &claims.user).sign_in(&password, &claims, sign_ins.cluster);
            let mut throttle = sign_ins.throttle.lock();
            let waived = throttle.wait_of_stranger(&claims.user, from, Instant::now());
            throttle.record(&claims.user, from, token.is_some(), Instant::now());
            match token {
                Some(token) => Ok(SignInResponse { token, lifetime_ms }),
                // The answer must not show that the name is familiar here.
                None => slow_down(waived).and(Err(wrong())),
            }
        };
        self.sign_ins.hash(from, check).await?
    }

    /// Prepares a new password for storing.
    pub async fn verifier_of(&self, password: String, from: IpAddr) -> Result<Verifier, TxnError> {
        if !PASSWORD_BYTES.contains(&password.len()) {
            let (least, most) = PASSWORD_BYTES.into_inner();
            return Err(TxnError::invalid(reason::BAD_OPERATION, format!("a password has {least} to {most} bytes")));
        }
        self.sign_ins.hash(from, move || Verifier::of(&password)).await
    }

    /// Prepares a password that comes through etcd's API, which has no least length. Also returns its bcrypt hash.
    pub async fn hashes_of(&self, password: String, from: IpAddr) -> Result<(Verifier, Vec<u8>), TxnError> {
        if password.len() > *PASSWORD_BYTES.end() {
            let text = format!("a password has at most {} bytes", PASSWORD_BYTES.end());
            return Err(TxnError::invalid(reason::LAYER_REFUSED, text));
        }
        self.sign_ins.hash(from, move || (Verifier::of(&password), password::bcrypt_of(&password))).await
    }

    /// Returns a verifier for the password of an imported user, if it matches etcd's hash. [`Self::sign_in`] must follow,
    /// because it counts the failure.
    pub async fn adopt(
        &self,
        request: &SignInRequest,
        bcrypt: Vec<u8>,
        from: IpAddr,
    ) -> Result<Option<Verifier>, TxnError> {
        self.sign_ins.check_throttle(&request.user, from)?;
        let password = request.password.clone();
        self.sign_ins
            .hash(from, move || password::matches_bcrypt(&password, &bcrypt).then(|| Verifier::of(&password)))
            .await
    }

    /// Checks the signature in the value of an `authorization` header. The caller checks the expiry and the key.
    pub(super) fn token(&self, header: &[u8]) -> Result<Arc<Token>, TxnError> {
        let malformed = || {
            let text = "the metadata `authorization` is not `Bearer TOKEN`, with a token from `Auth.SignIn`";
            TxnError::invalid(reason::BAD_TOKEN, text)
        };
        let split = header.split_at_checked(7).filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"bearer "));
        let text = split.map(|(_, text)| text.trim_ascii()).filter(|text| text.len() <= MAX_TOKEN_BYTES);
        let (text, sign_ins) = (text.ok_or_else(malformed)?, &self.sign_ins);
        if let Some(known) = sign_ins.known.lock().get(text) {
            return Ok(known.clone());
        }
        let (claims, signature) = Claims::parse(text).ok_or_else(malformed)?;
        self.check_caught_up()?;
        let policy = self.policy()?;
        let verifier = sign_ins.verifier(&policy, &claims.user);
        if !verifier.has_signed(&claims, sign_ins.cluster, &signature) {
            return Err(bad_token());
        }
        let (token, mut known) =
            (Arc::new(Token { claims, public_key: verifier.public_key.clone() }), sign_ins.known.lock());
        if known.len() >= KNOWN_TOKENS {
            known.clear();
        }
        known.insert(text.into(), token.clone());
        Ok(token)
    }
}
