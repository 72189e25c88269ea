//! Certificate policies: RFC 5280, section 6.1.
//!
//! A node asks for no particular policy. So a path fails only if an issuer requires a policy, and none
//! holds from the top of the path to its holder. That needs only the lowest level of the RFC's tree.

use std::collections::BTreeSet;

use x509_parser::extensions::ParsedExtension;

use super::link::Link;

/// The contents of an object id.
type Policy = Vec<u8>;

/// 2.5.29.32.0, which stands for every policy.
const ANY_POLICY: &[u8] = &[0x55, 0x1d, 0x20, 0x00];

/// What one certificate says about policies. Each count is that of the further certificates after
/// which the rule holds.
#[derive(Default)]
pub(super) struct PolicyRules {
    policies: BTreeSet<Policy>,
    /// A policy of the issuer, and the one that stands for it below.
    mappings: Vec<(Policy, Policy)>,
    require_policy_after: Option<u32>,
    forbid_mapping_after: Option<u32>,
    forbid_any_after: Option<u32>,
}

impl PolicyRules {
    /// Returns whether the extension is about policies.
    pub fn take_up(&mut self, extension: &ParsedExtension<'_>) -> bool {
        match extension {
            ParsedExtension::CertificatePolicies(found) => {
                let ids = found.iter().map(|one| one.policy_id.as_bytes().to_vec());
                self.policies = ids.collect();
            }
            ParsedExtension::PolicyMappings(found) => {
                for mapping in &found.mappings {
                    let above = mapping.issuer_domain_policy.as_bytes().to_vec();
                    let below = mapping.subject_domain_policy.as_bytes().to_vec();
                    self.mappings.push((above, below));
                }
            }
            ParsedExtension::PolicyConstraints(found) => {
                self.require_policy_after = found.require_explicit_policy;
                self.forbid_mapping_after = found.inhibit_policy_mapping;
            }
            ParsedExtension::InhibitAnyPolicy(found) => {
                self.forbid_any_after = Some(found.skip_certs);
            }
            _ => return false,
        }
        true
    }

    /// The policies that hold for this certificate, if its issuer allows those in `expected`.
    fn valid_policies(&self, expected: &BTreeSet<Policy>, allows_any: bool) -> BTreeSet<Policy> {
        let mut valid = self.policies.clone();
        let claims_any = valid.remove(ANY_POLICY);
        if !expected.contains(ANY_POLICY) {
            valid.retain(|policy| expected.contains(policy));
        }
        if claims_any && allows_any {
            valid.extend(expected.iter().cloned());
        }
        valid
    }

    /// The policies that the next certificate may have, if `valid` hold for this one.
    fn expected_below(&self, valid: &BTreeSet<Policy>, allows_mapping: bool) -> BTreeSet<Policy> {
        let mut expected = valid.clone();
        for (above, _) in &self.mappings {
            expected.remove(above);
        }
        for (above, below) in &self.mappings {
            if allows_mapping && (valid.contains(above) || valid.contains(ANY_POLICY)) {
                expected.insert(below.clone());
            }
        }
        expected
    }

    fn maps_any_policy(&self) -> bool {
        let mut mappings = self.mappings.iter();
        mappings.any(|(above, below)| above == ANY_POLICY || below == ANY_POLICY)
    }
}

/// The certificates that may still follow before a rule holds.
struct Countdown(u32);

impl Countdown {
    const NEVER: Countdown = Countdown(u32::MAX);

    fn has_ended(&self) -> bool {
        self.0 == 0
    }

    /// Passes one certificate, which may set a lower limit.
    fn pass(&mut self, counts: bool, limit: Option<u32>) {
        let left = self.0.saturating_sub(u32::from(counts));
        self.0 = left.min(limit.unwrap_or(u32::MAX));
    }
}

/// `path` begins with the holder's certificate, and lacks the trusted one.
pub(super) fn are_met(path: &[&Link<'_>]) -> bool {
    let (holder, intermediates) = path.split_first().expect("a path has a holder");
    let mut expected = BTreeSet::from([ANY_POLICY.to_vec()]);
    let mut require_policy = Countdown::NEVER;
    let mut forbid_mapping = Countdown::NEVER;
    let mut forbid_any = Countdown::NEVER;

    for link in intermediates.iter().rev() {
        let rules = &link.policy_rules;
        // An authority that changes its key issues such a certificate to itself.
        let is_self_issued = link.subject() == link.issuer();
        let allows_mapping = !forbid_mapping.has_ended();
        if allows_mapping && rules.maps_any_policy() {
            return false;
        }
        let valid = rules.valid_policies(&expected, is_self_issued || !forbid_any.has_ended());
        expected = rules.expected_below(&valid, allows_mapping);

        require_policy.pass(!is_self_issued, rules.require_policy_after);
        forbid_mapping.pass(!is_self_issued, rules.forbid_mapping_after);
        forbid_any.pass(!is_self_issued, rules.forbid_any_after);
    }

    let rules = &holder.policy_rules;
    require_policy.pass(true, rules.require_policy_after);
    let valid = rules.valid_policies(&expected, !forbid_any.has_ended());
    !require_policy.has_ended() || !valid.is_empty()
}
