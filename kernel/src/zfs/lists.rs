//! Stores space-separated lists in user properties, newest entry first.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString};

use super::ffi::nvlist::NvList;
use super::{Error, Zfs, name};
use crate::error::{Errno, SysError};

/// The last character of an entry that ordinary ones do not push out of its list.
pub const PIN: char = '!';

impl Zfs {
    /// Prepends text and a space to a user property. `additions` maps datasets of `pool` to their text. The text is not added if the value
    /// already contains it. An inherited or received value is treated as empty. A dataset that does not exist is skipped.
    ///
    /// Entries that begin after `limit` bytes are dropped. Those that end in [`PIN`] stay, as far as they fit into twice that size. The rest
    /// of them go to the properties `PROPERTY.1`, `PROPERTY.2` and so on, because ZFS limits a value to 8 KiB.
    ///
    /// All datasets change in one transaction group, and the call returns when that is on disk. After an error, some may have changed.
    pub fn prepend_to_lists(
        &self,
        pool: &str,
        property: &str,
        additions: &BTreeMap<String, String>,
        limit: usize,
    ) -> Result<(), Error> {
        let (key, _) = name::user_property(pool, property, "")?;
        let limit = CString::new(limit.to_string()).unwrap_or_default();
        let mut pairs = vec![(c"@property".into(), key), (c"@limit".into(), limit)];
        for (dataset, text) in additions {
            // The text may be longer than a value.
            let text = CString::new(text.as_str()).map_err(|_| {
                Error::bad_property(dataset, property, text, "the value contains a NUL")
            })?;
            pairs.push((name::dataset(dataset)?, text));
        }
        let mut arguments = NvList::of_strings(self.libraries, pool, &pairs)?;
        let pool_name = name::dataset(pool)?;
        let answer = self.with_core(CALL, pool, move |zfs| {
            zfs.run_program(&pool_name, PREPEND, &mut arguments)
        })?;
        let (code, message) = match answer {
            Ok(0) => return Ok(()),
            Ok(code) => (i32::try_from(code).unwrap_or_default(), String::new()),
            Err(failed) => failed,
        };
        let error = SysError::new(CALL, pool, Errno::from_raw(code));
        Err(error
            .with_detail(format!("{property} {message}").trim_end())
            .into())
    }
}

const CALL: &str = "zfs.sync.set_prop";

/// The channel program. Each argument whose name does not begin with `@` maps a dataset to the text to prepend. Returns the last errno, or
/// 0.
const PREPEND: &CStr = c"
    local arg = ...
    local property, limit = arg['@property'], tonumber(arg['@limit'])
    local function own(dataset, name)
        local value, source = zfs.get_prop(dataset, name)
        return source == dataset and value or ''
    end
    local function shorten(list)
        local border = string.find(list, ' ', limit, true)
        if border == nil then
            return list, {}
        end
        local kept, rest = string.sub(list, 1, border - 1), {}
        for entry in string.gmatch(string.sub(list, border), ' ([^ !]+!)') do
            if #kept + #entry < 2 * limit then
                kept = kept .. ' ' .. entry
            else
                rest[#rest + 1] = entry
            end
        end
        return kept, rest
    end
    local function overflow(dataset, entries)
        local number, done = 0, 0
        while done < #entries do
            number = number + 1
            local name = property .. '.' .. number
            local old = own(dataset, name)
            local page, size, first = {old ~= '' and old or nil}, #old, done + 1
            while done < #entries and (size == 0 or size + #entries[done + 1] < 2 * limit) do
                done = done + 1
                size = size + #entries[done] + (size == 0 and 0 or 1)
                page[#page + 1] = entries[done]
            end
            local errno = done < first and 0 or zfs.sync.set_prop(dataset, name, table.concat(page, ' '))
            if errno ~= 0 then
                return errno
            end
        end
        return 0
    end
    local failed = 0
    for dataset, list in pairs(arg) do
        if string.sub(dataset, 1, 1) ~= '@' and zfs.exists(dataset) then
            local old = own(dataset, property)
            if old ~= '' then
                list = string.find(old, list, 1, true) and old or list .. ' ' .. old
            end
            local kept, rest = shorten(list)
            local errno = overflow(dataset, rest)
            if errno == 0 then
                errno = zfs.sync.set_prop(dataset, property, kept)
            end
            if errno ~= 0 then
                failed = errno
            end
        end
    end
    return failed
";
