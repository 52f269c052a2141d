//! Access control lists: creates private objects, and finds out who else has access to a file.
//!
//! Invariant: a private object grants access only to the system, to administrators, and to at most one user. It
//! inherits nothing, so the rights that all users have below `C:\` and `C:\ProgramData` do not reach it.

use std::ffi::c_void;
use std::io;
use std::os::windows::io::AsRawHandle;
use std::path::Path;
use std::ptr::null_mut;

use tokio::net::windows::named_pipe::{NamedPipeServer, ServerOptions};
use windows_sys::Win32::Foundation::{GENERIC_ALL, GENERIC_WRITE, LocalFree};
use windows_sys::Win32::Security::{self as security, Authorization as authorization, PSID};
use windows_sys::Win32::Storage::FileSystem as files;
use windows_sys::Win32::System::Threading::{GetCurrentProcess, OpenProcessToken};

use super::{check, own, wide};

const SYSTEM: &str = "S-1-5-18";
const ADMINISTRATORS: &str = "S-1-5-32-544";
const EVERYONE: &str = "S-1-1-0";
/// The account that owns `C:\Program Files`.
const TRUSTED_INSTALLER: &str = "S-1-5-80-956008885-3418522649-1831038044-1853292631-2271478464";
/// The types of access control entries.
const ALLOWED: u8 = 0;
const DENIED: u8 = 1;
const OWNER_AND_LIST: u32 = security::OWNER_SECURITY_INFORMATION | security::DACL_SECURITY_INFORMATION;

/// Memory that a call has allocated with `LocalAlloc`.
struct Local(*mut c_void);

impl Drop for Local {
    fn drop(&mut self) {
        // SAFETY: the pointer is null or came from `LocalAlloc`, and only this value frees it.
        unsafe { LocalFree(self.0) };
    }
}

/// A security descriptor.
pub(super) struct Descriptor(Local);

impl Descriptor {
    /// For the system, administrators and `user`, who becomes the owner.
    fn private(user: Option<&str>) -> io::Result<Descriptor> {
        let trusted = [SYSTEM, ADMINISTRATORS].into_iter().chain(user);
        let entries: String = trusted.map(|sid| format!("(A;OICI;FA;;;{sid})")).collect();
        Descriptor::parse(&format!("O:{}D:P{entries}", user.unwrap_or(ADMINISTRATORS)))
    }

    /// For a new entry of `dir`. An administrator adds their own account only inside a directory that it owns: anywhere
    /// else, their programs without elevation could then change what a service runs.
    pub(super) fn inside(dir: &Path) -> io::Result<Descriptor> {
        let user = current_user()?;
        let is_own = !is_administrator() || Descriptor::of(dir)?.owner()? == user;
        Descriptor::private(is_own.then_some(&user))
    }

    /// For a pipe, an event or a job object of this process.
    pub(super) fn for_object() -> io::Result<Descriptor> {
        let user = current_user()?;
        let trusted = [SYSTEM, ADMINISTRATORS].into_iter();
        let trusted = trusted.chain((!is_administrator()).then_some(user.as_str()));
        let entries: String = trusted.map(|sid| format!("(A;;GA;;;{sid})")).collect();
        Descriptor::parse(&format!("D:P{entries}"))
    }

    pub(super) fn parse(sddl: &str) -> io::Result<Descriptor> {
        let (text, mut made) = (wide(sddl)?, Local(null_mut()));
        // SAFETY: the text is NUL-terminated, and `made` frees the result.
        check(unsafe {
            authorization::ConvertStringSecurityDescriptorToSecurityDescriptorW(
                text.as_ptr(),
                authorization::SDDL_REVISION_1,
                &mut made.0,
                null_mut(),
            )
        })?;
        Ok(Descriptor(made))
    }

    /// Reads the owner and the ACL of a file.
    fn of(path: &Path) -> io::Result<Descriptor> {
        let (name, mut found) = (wide(std::fs::canonicalize(path)?)?, Local(null_mut()));
        // SAFETY: the name is NUL-terminated, the unwanted results may be null, and `found` frees the descriptor.
        status(unsafe {
            authorization::GetNamedSecurityInfoW(
                name.as_ptr(),
                authorization::SE_FILE_OBJECT,
                OWNER_AND_LIST,
                null_mut(),
                null_mut(),
                null_mut(),
                null_mut(),
                &mut found.0,
            )
        })?;
        Ok(Descriptor(found))
    }

    /// The result points into `self`, so it must not outlive it.
    pub(super) fn attributes(&self) -> security::SECURITY_ATTRIBUTES {
        security::SECURITY_ATTRIBUTES {
            nLength: size_of::<security::SECURITY_ATTRIBUTES>() as u32,
            lpSecurityDescriptor: self.0.0,
            bInheritHandle: 0,
        }
    }

    /// The owner and the ACL. Each is null or points into `self`.
    fn parts(&self) -> io::Result<(PSID, *mut security::ACL)> {
        let (mut owner, mut list, mut present, mut default) = (null_mut(), null_mut(), 0, 0);
        // SAFETY: the descriptor is valid, and the other arguments point to local variables.
        unsafe {
            check(security::GetSecurityDescriptorOwner(
                self.0.0,
                &mut owner,
                &mut default,
            ))?;
            check(security::GetSecurityDescriptorDacl(
                self.0.0,
                &mut present,
                &mut list,
                &mut default,
            ))?;
        }
        Ok((owner, list))
    }

    fn owner(&self) -> io::Result<String> {
        // SAFETY: the SID is null or points into `self`.
        unsafe { text_of(self.parts()?.0) }
    }

    /// The owner, and everyone who is granted one of `rights`.
    pub(super) fn holders(&self, rights: u32) -> io::Result<Vec<String>> {
        let mut holders = vec![self.owner()?];
        let (_, list) = self.parts()?;
        // SAFETY: the ACL is null or points into `self`. Without one, as on FAT, everyone has access.
        let Some(count) = (unsafe { list.as_ref() }).map(|list| list.AceCount) else {
            return Ok(vec![EVERYONE.to_owned()]);
        };
        for index in 0..count {
            let mut entry = null_mut();
            // SAFETY: the ACL is valid, and every entry begins with a header.
            let header = unsafe {
                check(security::GetAce(list, index.into(), &mut entry))?;
                entry.cast::<security::ACE_HEADER>().read()
            };
            let entry = entry.cast::<security::ACCESS_ALLOWED_ACE>();
            match header.AceType {
                _ if u32::from(header.AceFlags) & security::INHERIT_ONLY_ACE != 0 => {}
                DENIED => {}
                // SAFETY: an entry of this type has a mask, and its SID begins at `SidStart`.
                ALLOWED => unsafe {
                    if (*entry).Mask & rights != 0 {
                        holders.push(text_of((&raw mut (*entry).SidStart).cast())?);
                    }
                },
                // A conditional entry may grant anything.
                _ => holders.push(EVERYONE.to_owned()),
            }
        }
        Ok(holders)
    }
}

/// Converts the error code that a call has returned.
fn status(code: u32) -> io::Result<()> {
    match code {
        0 => Ok(()),
        _ => Err(io::Error::from_raw_os_error(code.cast_signed())),
    }
}

/// Formats a SID as `S-1-...`.
///
/// # Safety
/// `sid` is null or points to a valid SID.
unsafe fn text_of(sid: PSID) -> io::Result<String> {
    if sid.is_null() {
        return Ok(EVERYONE.to_owned());
    }
    let mut text = null_mut();
    // SAFETY: the SID is valid. The result is NUL-terminated, and is read before `_text` frees it.
    unsafe {
        check(authorization::ConvertSidToStringSidW(sid, &mut text))?;
        let _text = Local(text.cast());
        let length = (0..).take_while(|at| *text.add(*at) != 0).count();
        Ok(String::from_utf16_lossy(std::slice::from_raw_parts(text, length)))
    }
}

fn current_user() -> io::Result<String> {
    // This is aligned for `TOKEN_USER`, and has room for the longest SID after it.
    let mut buffer = [0usize; 32];
    let (mut token, mut length) = (null_mut(), size_of_val(&buffer) as u32);
    // SAFETY: the token's handle is new. The call fills at most `length` bytes, with a SID that is inside the buffer.
    unsafe {
        check(OpenProcessToken(
            GetCurrentProcess(),
            security::TOKEN_QUERY,
            &mut token,
        ))?;
        let (token, user) = (own(token)?, buffer.as_mut_ptr());
        let class = security::TokenUser;
        check(security::GetTokenInformation(
            token.as_raw_handle(),
            class,
            user.cast(),
            length,
            &mut length,
        ))?;
        text_of((*user.cast::<security::TOKEN_USER>()).User.Sid)
    }
}

/// Whether this process runs as the system or as an elevated administrator.
#[must_use]
pub fn is_administrator() -> bool {
    let is_member = || {
        let (owned_by_them, mut is_member) = (Descriptor::private(None)?, 0);
        let (administrators, _) = owned_by_them.parts()?;
        // SAFETY: the SID points into the descriptor, and a null token means that of this thread.
        check(unsafe { security::CheckTokenMembership(null_mut(), administrators, &mut is_member) })?;
        io::Result::Ok(is_member != 0)
    };
    is_member().unwrap_or(false)
}

/// The rights that [`stranger`] looks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Any right.
    Any,
    /// The rights to change, replace or add files.
    Change,
    /// Only ownership.
    Own,
}

/// Returns the SID of an account that owns the file or has this access, other than this user and the system's own.
///
/// # Errors
/// The ACL cannot be read.
pub fn stranger(path: &Path, access: Access) -> io::Result<Option<String>> {
    let change = files::FILE_WRITE_DATA | files::FILE_APPEND_DATA | files::FILE_DELETE_CHILD | files::DELETE;
    let rights = match access {
        Access::Any => u32::MAX,
        Access::Change => change | files::WRITE_DAC | files::WRITE_OWNER | GENERIC_WRITE | GENERIC_ALL,
        Access::Own => 0,
    };
    let user = current_user()?;
    let trusted = [SYSTEM, ADMINISTRATORS, TRUSTED_INSTALLER, &user];
    let mut holders = Descriptor::of(path)?.holders(rights)?.into_iter();
    Ok(holders.find(|sid| !trusted.contains(&sid.as_str())))
}

/// Makes an existing directory as private as one that is created inside it.
///
/// # Errors
/// The ACL cannot be changed.
pub fn protect(dir: &Path) -> io::Result<()> {
    apply(dir, &Descriptor::inside(dir)?)
}

/// Reserves a directory and everything in it for the system and administrators. Links are not followed.
///
/// # Errors
/// An ACL cannot be changed.
pub fn reserve(path: &Path) -> io::Result<()> {
    let kind = std::fs::symlink_metadata(path)?.file_type();
    if !kind.is_symlink() {
        apply(path, &Descriptor::private(None)?)?;
    }
    if kind.is_dir() {
        for entry in std::fs::read_dir(path)? {
            reserve(&entry?.path())?;
        }
    }
    Ok(())
}

pub(super) fn apply(path: &Path, descriptor: &Descriptor) -> io::Result<()> {
    let name = wide(std::fs::canonicalize(path)?)?;
    let parts = OWNER_AND_LIST | security::PROTECTED_DACL_SECURITY_INFORMATION;
    // SAFETY: the name is NUL-terminated, and the descriptor is valid.
    check(unsafe { security::SetFileSecurityW(name.as_ptr(), parts, descriptor.0.0) })
}

/// Creates an instance of a local named pipe that only this process's account and administrators can open.
///
/// # Errors
/// The pipe cannot be created, or `first` is set and the name is taken.
pub fn private_pipe(name: &str, first: bool) -> io::Result<NamedPipeServer> {
    let descriptor = Descriptor::for_object()?;
    let mut attributes = descriptor.attributes();
    let mut options = ServerOptions::new();
    options.first_pipe_instance(first).reject_remote_clients(true);
    // SAFETY: the attributes and their descriptor outlive the call.
    unsafe { options.create_with_security_attributes_raw(name, (&raw mut attributes).cast()) }
}
