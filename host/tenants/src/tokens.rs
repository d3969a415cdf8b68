//! The bearer tokens of the admin API. Only a token's hash is stored, in a *resource* that every host caches.
//!
//! A token has the form `fbt.[TENANT.]NAME.SECRET`. It names its own resource, so verifying it takes one lookup in
//! memory and one hash. The secret has 256 random bits, which makes a salt or a slow hash unnecessary.
//!
//! A valid token costs no query, so metrics stay readable during an outage of the database. There is no "last used"
//! time, which would add a write to every read.

use std::collections::HashMap;

use data_encoding::HEXLOWER;
use forebay_api::{RevokedToken, Token};
use forebay_core::model::names::{TenantName, TokenName};
use forebay_core::model::role::Role;
use forebay_core::model::time::Timestamp;
use forebay_store::{
    REWINDS_KIND, Resource, ResourceChange, ResourceKey, ResourceOp, ResourceOutcome, RewindRecord, TOKEN_KIND,
};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::entry::Entry;
use crate::resources::{Listing, ResourceCache};
use crate::{TenantError, random_token};

const PREFIX: &str = "fbt.";
/// Maximum number of tokens per tenant, and of tokens for all tenants.
const TOKENS_MAX: usize = 100;

/// A well-formed token that a client has sent.
pub struct PresentedToken {
    key: ResourceKey,
    sha256: String,
}

/// An unknown field could be a restriction from a newer host, so it invalidates the token.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    sha256: String,
    roles: Vec<String>,
    created_by: String,
    expires_at: Option<i64>,
}

impl PresentedToken {
    /// Returns `None` if `bearer` does not have the form of an API token.
    pub fn parse(bearer: &[u8]) -> Option<Self> {
        let (id, _secret) = std::str::from_utf8(bearer).ok()?.strip_prefix(PREFIX)?.rsplit_once('.')?;
        let key = match id.split_once('.') {
            Some((tenant, name)) => ResourceKey::new(TOKEN_KIND, Some(&tenant.parse().ok()?), name),
            None => ResourceKey::new(TOKEN_KIND, None, id),
        };
        Some(Self { key, sha256: hash(bearer) })
    }
}

impl ResourceCache {
    /// Returns the stored token that matches, even if it has expired, unless its tenant is being deleted.
    pub fn verify_token(&self, presented: &PresentedToken) -> Option<Token> {
        let (token, sha256) = load(&self.get(&presented.key)?.resource)?;
        let has_tenant = token.tenant.iter().all(|tenant| self.tenants().serves(tenant));
        // Comparing digests reveals nothing useful through timing.
        (sha256 == presented.sha256 && has_tenant).then_some(token)
    }

    /// Returns `true` if a stored token must be refused until an operator has reviewed it.
    ///
    /// A rewind brings back the tokens that the lost commits have revoked.
    pub fn is_token_suspended(&self, presented: &PresentedToken) -> bool {
        self.get(&presented.key).is_some_and(|token| self.ask_rewinds(|record| record.suspends(&token.resource)))
    }

    /// Asks the record of rewinds whether something must be refused. If that record is unreadable, it must.
    pub(crate) fn ask_rewinds(&self, refuses: impl FnOnce(&RewindRecord) -> bool) -> bool {
        let Some(entry) = self.get(&ResourceKey::new(REWINDS_KIND, None, REWINDS_KIND)) else { return false };
        entry.derived(Entry::parse::<RewindRecord>).map_or(true, |record| refuses(&record))
    }

    /// Lists tokens.
    pub fn tokens(&self, listing: &Listing) -> Vec<Token> {
        self.page(TOKEN_KIND, listing, |entry| Some(load(&entry.resource)?.0))
    }

    /// Stores a new token, and returns the text that clients send.
    ///
    /// # Errors
    ///
    /// [`TenantError::NotFound`] for an unknown tenant, and [`TenantError::Conflict`] if the name is taken or there are
    /// too many tokens. After [`TenantError::Store`], the token may exist although its text is lost.
    pub async fn create_token(&self, token: &Token) -> Result<String, TenantError> {
        let Token { tenant, name, .. } = token;
        let qualifier = tenant.as_ref().map(|tenant| format!("{tenant}.")).unwrap_or_default();
        let bearer = format!("{PREFIX}{qualifier}{name}.{}", random_token(&self.env));
        let document = Document {
            sha256: hash(bearer.as_bytes()),
            roles: token.roles.iter().map(Role::to_string).collect(),
            created_by: token.created_by.clone(),
            expires_at: token.expires_at.map(Timestamp::as_millis),
        };
        let change = ResourceChange {
            key: ResourceKey::new(TOKEN_KIND, tenant.as_ref(), name.as_str()),
            op: ResourceOp::Set(serde_json::json!(document).to_string()),
            // Version 0 means that the token must not exist yet, so `Stale` below means that the name is taken.
            expected: Some(0),
            count_max: Some(TOKENS_MAX),
            now: token.created_at,
        };
        let conflict = match self.store.resources().change(change).await? {
            ResourceOutcome::Applied(_) => return Ok(bearer),
            ResourceOutcome::NotFound | ResourceOutcome::NoTenant => {
                return Err(TenantError::NotFound("tenant".to_owned()));
            }
            ResourceOutcome::Taken => unreachable!("tokens have no unique key"),
            ResourceOutcome::Stale(_) => format!("token `{name}` already exists: revoke it, or choose another name"),
            ResourceOutcome::TooMany => format!("the limit of {TOKENS_MAX} tokens has been reached: revoke one first"),
        };
        Err(TenantError::Conflict(conflict))
    }

    /// Deletes a token, the tokens that it has created, and so on. The `successor`, a token of the same tenant, is spared
    /// with those that it has created.
    ///
    /// # Errors
    ///
    /// [`TenantError::NotFound`] if there is no such token or successor, or if the token was damaged, in which case it is
    /// still deleted. After [`TenantError::Store`], the change may have been stored anyway.
    pub async fn revoke_token(
        &self,
        tenant: Option<&TenantName>,
        name: &TokenName,
        successor: Option<&TokenName>,
    ) -> Result<RevokedToken, TenantError> {
        let key = |name: &TokenName| ResourceKey::new(TOKEN_KIND, tenant, name.as_str());
        let revocation = Revocation { token: key(name), successor: successor.map(key) };
        let planned = revocation.clone();
        let tokens = self.store.resources().change_tokens(tenant, move |tokens| planned.changes(tokens)).await?;
        self.sync().await?;
        let scope = tenant.map_or("all tenants".to_owned(), |tenant| format!("tenant `{tenant}`"));
        let find = |name: &TokenName| {
            let token = tokens.iter().find(|token| token.key == key(name));
            token.ok_or_else(|| TenantError::NotFound(format!("token `{name}` for {scope}")))
        };
        successor.map(find).transpose()?;
        let (details, _) =
            load(find(name)?).ok_or_else(|| TenantError::NotFound(format!("token `{name}` for {scope}")))?;
        let changes = revocation.changes(&tokens).into_iter().skip(1);
        let deleted = changes.filter(|(_, document)| document.is_none());
        Ok(RevokedToken { details, also_revoked: deleted.map(|(token, _)| caller_name(&token.key)).collect() })
    }
}

/// A request to revoke a token.
#[derive(Clone)]
struct Revocation {
    token: ResourceKey,
    successor: Option<ResourceKey>,
}

impl Revocation {
    /// Returns the tokens to delete, beginning with the revoked one, and the new document of the successor. Returns
    /// nothing unless both of those exist.
    fn changes<'a>(&self, tokens: &'a [Resource]) -> Vec<(&'a Resource, Option<String>)> {
        let find = |key: &ResourceKey| tokens.iter().find(|token| token.key == *key);
        let Some(revoked) = find(&self.token) else { return Vec::new() };
        if self.successor.as_ref().is_some_and(|successor| find(successor).is_none()) {
            return Vec::new();
        }
        // A token that this host cannot load may work on a newer one, so only its creator is read.
        let parse = |token: &Resource| serde_json::from_str::<Value>(&token.document).unwrap_or_default();
        let mut by_creator = HashMap::<String, Vec<&Resource>>::new();
        for token in tokens {
            if let Some(creator) = parse(token)["created_by"].as_str() {
                by_creator.entry(creator.to_owned()).or_default().push(token);
            }
        }
        let mut changes = Vec::new();
        let mut pending = vec![revoked];
        while let Some(token) = pending.pop() {
            if self.successor.as_ref() == Some(&token.key) {
                // It takes the place of the revoked token, so that revoking the creator of that still reaches it.
                let mut document = parse(token);
                if let Some(creator) = parse(revoked).get("created_by") {
                    document["created_by"] = creator.clone();
                }
                changes.push((token, Some(document.to_string())));
                continue;
            }
            changes.push((token, None));
            // A token that is older than its creator comes from an earlier one of the same name.
            let created = by_creator.remove(&caller_name(&token.key)).into_iter().flatten();
            pending.extend(created.filter(|created| created.id > token.id));
        }
        changes
    }
}

/// Returns the name under which a token's requests are recorded, also as the `created_by` of other tokens.
fn caller_name(ResourceKey { tenant, name, .. }: &ResourceKey) -> String {
    tenant.as_ref().map_or_else(|| name.clone(), |tenant| format!("{tenant}/{name}"))
}

/// Returns a token and its hash, or `None` if this host cannot parse the document.
fn load(resource: &Resource) -> Option<(Token, String)> {
    let Document { sha256, roles, created_by, expires_at } = serde_json::from_str(&resource.document).ok()?;
    let token = Token {
        tenant: resource.key.tenant.clone(),
        name: resource.key.name.parse().ok()?,
        // A role that this host does not know is left out, which can only reduce what the token may do.
        roles: roles.iter().filter_map(|role| role.parse().ok()).collect(),
        created_at: resource.changed_at,
        created_by,
        expires_at: expires_at.map(Timestamp::from_millis),
    };
    Some((token, sha256))
}

fn hash(bearer: &[u8]) -> String {
    HEXLOWER.encode(digest(&SHA256, bearer).as_ref())
}
