//! Keys of encrypted datasets (zfs-load-key(8)). ZFS encrypts the data of an encryption root, its clones and its children with a master
//! key. The master key is encrypted with a wrapping key, which must be loaded before any of these datasets can be read. ZFS unloads the
//! wrapping key when the pool is exported.

use std::ffi::{CStr, CString};
use std::fmt;

use nix::errno::Errno;
use nix::libc;
use zeroize::Zeroizing;

use super::ffi::nvlist::{NvList, NvRef, Value};
use super::ffi::{KeyUse, Kind};
use super::props::{Creation, PropertyList};
use super::{Error, Zfs, error, name};
use crate::error::SysError;

/// The cipher of new datasets.
pub(super) const CIPHER: &str = "aes-256-gcm";

/// A wrapping key. Its memory is overwritten when it is dropped.
#[derive(Clone)]
pub struct WrappingKey(Zeroizing<[u8; Self::LENGTH as usize]>);

impl WrappingKey {
    /// `WRAPPING_KEY_LEN` (`sys/zio_crypt.h`).
    pub const LENGTH: u32 = 32;

    /// Copies a key from these bytes; `None` when the length is wrong.
    pub fn new(bytes: &[u8]) -> Option<Self> {
        let mut key = Self(Zeroizing::default());
        if bytes.len() != key.0.len() {
            return None;
        }
        key.0.copy_from_slice(bytes);
        Some(key)
    }

    /// The bytes of the key.
    pub fn bytes(&self) -> &[u8] {
        &*self.0
    }

    pub(super) fn as_mut_ptr(&mut self) -> *mut u8 {
        self.0.as_mut_ptr()
    }
}

impl fmt::Debug for WrappingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WrappingKey")
    }
}

/// How a dataset is encrypted.
#[derive(Debug, Clone)]
pub struct Encryption {
    /// The wrapping key.
    pub key: WrappingKey,
    /// `keylocation`: `prompt`, or the URL of a file or a web page. We pass the key directly, so ZFS never reads from that location. It
    /// only stores the value on the encryption root. When a promotion makes a clone the root, the value moves to the clone.
    pub location: String,
}

/// A dataset that refers to a key, in its `keylocation` or in a user property.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyUser {
    /// Full dataset name.
    pub dataset: String,
    /// `keylocation`, which is `none` for a dataset that is not an encryption root.
    pub location: String,
    /// The value of the user property, also when it is inherited or received.
    pub value: Option<String>,
    /// Whether the user property is set on the dataset itself.
    pub is_local: bool,
}

impl Zfs {
    /// Loads the wrapping key of an encryption root (`lzc_load_key`). Does nothing if a key is already loaded.
    pub fn load_key(&self, root: &str, key: WrappingKey) -> Result<(), Error> {
        match self.offer_key(root, key, KeyUse::Load)? {
            true => Ok(()),
            false => Err(Error::WrongKey { name: root.into() }),
        }
    }

    /// Unloads the wrapping key of an encryption root (`lzc_unload_key`), after which ZFS removes the devices of its zvols. Does nothing if
    /// no key is loaded. [`Error::Busy`] while a dataset with this key is open or mounted.
    pub fn unload_key(&self, root: &str) -> Result<(), Error> {
        let (call, name) = ("lzc_unload_key", name::dataset(root)?);
        match self.with_core(call, root, move |zfs| zfs.unload_key(&name))? {
            Ok(()) | Err(libc::EACCES) => Ok(()),
            Err(libc::EBUSY) => Err(Error::busy(
                root,
                "a dataset with its key is open or mounted (fuser -v)",
            )),
            Err(code) => Err(self.core_failed(call, root, code)),
        }
    }

    /// Whether `key` is the correct wrapping key of an encryption root. Works whether or not a key is loaded.
    pub fn is_correct_key(&self, root: &str, key: WrappingKey) -> Result<bool, Error> {
        self.offer_key(root, key, KeyUse::Try)
    }

    /// Whether ZFS accepts the key.
    fn offer_key(&self, root: &str, key: WrappingKey, mode: KeyUse) -> Result<bool, Error> {
        let (call, name) = ("lzc_load_key", name::dataset(root)?);
        match self.with_core(call, root, move |zfs| zfs.load_key(&name, key, mode))? {
            Ok(()) => Ok(true),
            Err(libc::EEXIST) if mode == KeyUse::Load => Ok(true),
            Err(libc::EACCES) => Ok(false),
            Err(code) => Err(error::lzc_failed(call, root, code)),
        }
    }

    /// Replaces the wrapping key of an encryption root and its location in one transaction group
    /// (`lzc_change_key`). The old key must be loaded. The data is not encrypted again.
    pub fn change_key(&self, root: &str, encryption: &Encryption) -> Result<(), Error> {
        let name = name::dataset(root)?;
        // Nothing is created, but `PropertyList` accepts the set-once property `keyformat` only for a new dataset.
        let creation = Creation::New(Kind::Volume);
        let mut properties = PropertyList::new(self.libraries, root, creation)?;
        properties.encryption(encryption)?;
        let ((mut list, names), key) = (properties.finish(), encryption.key.clone());
        self.with_core("lzc_change_key", root, move |zfs| {
            zfs.change_key(&name, &mut list, key)
        })?
        .map_err(|code| error::create_failed("lzc_change_key", root, &names, code))
    }

    /// All datasets of a pool that have `text` in their `keylocation` or in this user property.
    ///
    /// The result is either complete and consistent, or an error. libzfs cannot guarantee that: its iteration stops early, without an
    /// error, when a dataset is renamed or the pool is exported. So we use a channel program, during which no dataset can be created,
    /// renamed, promoted or destroyed.
    pub fn key_users(&self, pool: &str, property: &str, text: &str) -> Result<Vec<KeyUser>, Error> {
        const CALL: &str = "lzc_channel_program_nosync";
        let root = name::dataset(pool)?;
        let (property, _) = name::user_property(pool, property, "")?;
        let text = CString::new(text).map_err(|_| SysError::new(CALL, pool, Errno::EINVAL))?;
        let pairs = [(c"pool", &root), (c"property", &property), (c"text", &text)];
        let mut arguments = NvList::of_strings(self.libraries, pool, &pairs)?;
        let answer = self.with_core(CALL, pool, move |zfs| {
            let answer = zfs.read_by_program(&root, MENTIONS, &mut arguments)?;
            let found = answer.as_ref().list("return");
            let found = found.and_then(|found| found.pairs().map(mention).collect());
            found.ok_or((libc::EBADMSG, "the program returned no list".to_owned()))
        })?;
        answer.map_err(|(code, message)| match code {
            libc::ENOENT => Error::not_found(pool),
            code => error::program_failed(CALL, pool, code, &message),
        })
    }
}

/// A channel program that maps the name of each dataset that mentions the text to its `location`, `value` and `source`.
///
/// A dataset has no `keylocation` if its object set cannot be read. The program then fails, because listing that dataset's children would
/// make ZFS panic (`zcp_iter.c`).
const MENTIONS: &CStr = c"
    local arg = ...
    local found, open = {}, {arg['pool']}
    local function mentions(value)
        return value ~= nil and string.find(value, arg['text'], 1, true) ~= nil
    end
    while #open > 0 do
        local name = open[#open]
        open[#open] = nil
        local location = zfs.get_prop(name, 'keylocation')
        if location == nil then
            error(name .. ' cannot be read')
        end
        local value, source = zfs.get_prop(name, arg['property'])
        if mentions(location) or mentions(value) then
            found[name] = {location = location, value = value, source = source}
        end
        for child in zfs.list.children(name) do
            open[#open + 1] = child
        end
    end
    return found
";

fn mention((dataset, entry): (String, Value<NvRef<'_>>)) -> Option<KeyUser> {
    let Value::List(entry) = entry else {
        return None;
    };
    Some(KeyUser {
        location: entry.text("location")?,
        value: entry.text("value"),
        is_local: entry.text("source").as_ref() == Some(&dataset),
        dataset,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_11_a_key_is_not_shown_and_has_the_right_length() {
        let key = WrappingKey::new(&[7; 32]).unwrap();
        assert_eq!(format!("{key:?}"), "WrappingKey");
        assert_eq!(key.bytes(), [7; 32]);
        assert!(WrappingKey::new(&[7; 31]).is_none());
        assert!(WrappingKey::new(&[7; 33]).is_none());
    }
}
