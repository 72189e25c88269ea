//! Password verifiers and tokens. Decision 0019 has the alternatives.
//!
//! argon2id stretches a password into the seed of an Ed25519 key, and only the *public* key is
//! stored. A sign-in derives the key again and signs a token with it. So every node can check a
//! token without a quorum, the database and its backups hold nothing that could sign one, and a new
//! password ends all of the user's tokens.
//!
//! ```text
//! token, in hex:   signature 64 | expiry 8, us since 1970, big endian | the user's name
//! signed:          "calamus token 1\0" | cluster id 16 | expiry | name
//! ```

use argon2::{Algorithm, Argon2, Params, Version};
use calamus_disk::ids::ClusterId;
use prost::Message;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};

/// The lengths that a new password may have, in bytes.
pub const PASSWORD_BYTES: std::ops::RangeInclusive<usize> = 8..=1024;

/// OWASP's minimum for argon2id: 19 MiB, two passes, one lane.
const MEMORY_KIB: u32 = 19 << 10;
const PASSES: u32 = 2;
const SIGNATURE_BYTES: usize = 64;

/// What is stored of a password.
#[derive(Clone, PartialEq, Message)]
pub struct Verifier {
    #[prost(uint32, tag = "1")]
    memory_kib: u32,
    #[prost(uint32, tag = "2")]
    passes: u32,
    #[prost(bytes = "vec", tag = "3")]
    salt: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    pub public_key: Vec<u8>,
}

impl Verifier {
    /// Takes tens of milliseconds.
    pub fn of(password: &str) -> Verifier {
        let salted = Verifier::matching_nothing();
        let key = salted.derive(password).expect("the parameters are valid");
        Verifier {
            public_key: key.public_key().as_ref().to_vec(),
            ..salted
        }
    }

    /// Stands in for a user who has no password or does not exist, so that the answer takes as
    /// long.
    pub fn matching_nothing() -> Verifier {
        let key = Ed25519KeyPair::from_seed_unchecked(&rand::random::<[u8; 32]>())
            .expect("a seed has 32 bytes");
        let salt = rand::random::<[u8; 16]>().to_vec();
        let public_key = key.public_key().as_ref().to_vec();
        Verifier {
            memory_kib: MEMORY_KIB,
            passes: PASSES,
            salt,
            public_key,
        }
    }

    fn derive(&self, password: &str) -> Option<Ed25519KeyPair> {
        let mut seed = [0; 32];
        let params = Params::new(self.memory_kib, self.passes, 1, Some(seed.len())).ok()?;
        let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
        argon2
            .hash_password_into(password.as_bytes(), &self.salt, &mut seed)
            .ok()?;
        Ed25519KeyPair::from_seed_unchecked(&seed).ok()
    }

    /// Returns a token if the password is right. Takes tens of milliseconds.
    pub fn sign_in(&self, password: &str, claims: &Claims, cluster: ClusterId) -> Option<String> {
        let key = self.derive(password)?;
        if key.public_key().as_ref() != self.public_key {
            return None;
        }
        let signature = key.sign(&claims.signed(cluster));
        let token = [signature.as_ref(), &claims.encode()].concat();
        Some(hex::encode(token))
    }

    pub fn has_signed(&self, claims: &Claims, cluster: ClusterId, signature: &[u8]) -> bool {
        UnparsedPublicKey::new(&ED25519, &self.public_key)
            .verify(&claims.signed(cluster), signature)
            .is_ok()
    }
}

/// What a token says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claims {
    pub user: String,
    pub expires_micros: u64,
}

impl Claims {
    /// Splits a token into its claims and its signature, without checking that.
    pub fn parse(token: &[u8]) -> Option<(Claims, [u8; SIGNATURE_BYTES])> {
        let bytes = hex::decode(token).ok()?;
        let (signature, rest) = bytes.split_first_chunk()?;
        let (expiry, user) = rest.split_first_chunk()?;
        let user = String::from_utf8(user.to_vec()).ok()?;
        let claims = Claims {
            user,
            expires_micros: u64::from_be_bytes(*expiry),
        };
        Some((claims, *signature))
    }

    fn encode(&self) -> Vec<u8> {
        [&self.expires_micros.to_be_bytes(), self.user.as_bytes()].concat()
    }

    fn signed(&self, cluster: ClusterId) -> Vec<u8> {
        [
            &b"calamus token 1\0"[..],
            &cluster.0.to_be_bytes(),
            &self.encode(),
        ]
        .concat()
    }
}

/// A token whose signature is right. It holds while its user has this key.
pub struct Token {
    pub claims: Claims,
    pub public_key: Vec<u8>,
}

#[cfg(test)]
mod tests {
    use calamus_fuzz::Fuzz;

    use super::*;

    #[test]
    fn a_token_holds_only_unchanged_for_its_password_and_cluster() {
        let verifier = Verifier::of("open sesame");
        let cluster = ClusterId(7);
        let claims = Claims {
            user: "ann".to_owned(),
            expires_micros: 5,
        };
        assert_eq!(verifier.sign_in("open sesame ", &claims, cluster), None);
        let token = verifier.sign_in("open sesame", &claims, cluster).unwrap();
        let holds = |verifier: &Verifier, cluster, token: &[u8]| {
            Claims::parse(token).is_some_and(|(claims, signature)| {
                verifier.has_signed(&claims, cluster, &signature)
            })
        };
        assert!(holds(&verifier, cluster, token.as_bytes()));
        assert!(
            !holds(&verifier, ClusterId(8), token.as_bytes()),
            "a restored copy is another cluster"
        );
        assert!(
            !holds(&Verifier::of("open sesame"), cluster, token.as_bytes()),
            "the same password, set again"
        );
        for at in 0..token.len() {
            let mut changed = token.clone().into_bytes();
            changed[at] = if changed[at] == b'0' { b'1' } else { b'0' };
            assert!(
                !holds(&verifier, cluster, &changed)
                    && !holds(&verifier, cluster, &token.as_bytes()[..at]),
                "{at}"
            );
        }
    }

    /// Stored verifiers must keep working. The key is from PyPI's argon2-cffi and cryptography.
    #[test]
    fn the_derivation_is_argon2id_and_ed25519() {
        let verifier = Verifier {
            salt: b"sixteen byte sal".to_vec(),
            ..Verifier::matching_nothing()
        };
        assert_eq!(
            hex::encode(verifier.derive("open sesame").unwrap().public_key()),
            "d9e0e6b6f080cef363ea52cfad6e46e0258360fa9bab84977a2fcda52816d092"
        );
    }

    #[test]
    fn fuzz_token() {
        let cluster = ClusterId(7);
        let issued = Claims {
            user: "ann".to_owned(),
            expires_micros: 5,
        };
        let verifier = Verifier {
            salt: vec![1; 16],
            ..Verifier::matching_nothing()
        };
        let verifier = Verifier {
            public_key: verifier
                .derive("word")
                .unwrap()
                .public_key()
                .as_ref()
                .to_vec(),
            ..verifier
        };
        let sample = verifier.sign_in("word", &issued, cluster).unwrap();
        Fuzz::new([&sample]).run(|token| {
            let (claims, signature) = Claims::parse(token)?;
            let again = hex::encode([&signature[..], &claims.encode()].concat());
            assert!(again.as_bytes().eq_ignore_ascii_case(token));
            let is_signed = verifier.has_signed(&claims, cluster, &signature);
            assert_eq!(is_signed, again == sample);
            Some(())
        });
    }
}
