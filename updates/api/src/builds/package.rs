//! Names of package builds.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash, Hasher};
use std::str::FromStr;
use std::sync::Arc;

use config::InvalidInput;

use crate::values::string_type::text_type;

/// Name and exact version of a package build.
///
/// RPM packages use `<name>-<version>-<release>.<arch>` (Virtuozzo's manual, section 7.4.4), with
/// an optional `<epoch>:` before the version. Debian packages use `<name>=<version>`, with an
/// optional `:<arch>` after the name. Arch Linux packages use the RPM format, which also accepts
/// the architecture `any`.
///
/// Clones share one allocation, because thousands of nodes report the same packages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PackageId(Arc<HashedName>);

/// A pass of the planner looks up every package of every node several times.
#[derive(PartialEq, Eq)]
struct HashedName {
    hash: u64,
    form: NameForm,
}

impl HashedName {
    fn of(form: NameForm) -> Self {
        Self {
            hash: BuildHasherDefault::<DefaultHasher>::new().hash_one(&form),
            form,
        }
    }
}

impl fmt::Debug for HashedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.form.fmt(f)
    }
}

impl Hash for PackageId {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.0.hash);
    }
}

impl Ord for PackageId {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        if Arc::ptr_eq(&self.0, &other.0) {
            return Ordering::Equal;
        }
        self.0.form.cmp(&other.0.form)
    }
}

impl PartialOrd for PackageId {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum NameForm {
    Rpm {
        name: String,
        epoch: Option<u32>,
        version: String,
        release: String,
        arch: String,
    },
    Debian {
        name: String,
        arch: Option<String>,
        version: String,
    },
}

/// Architectures of RPM and Arch Linux packages on hosts that can run Kubernetes. The list is
/// needed to detect a missing architecture. Otherwise, `bash-4.2.46-34.vl7` would parse as a
/// package for the architecture `vl7`.
pub(super) const RPM_ARCHES: [&str; 22] = [
    "noarch",
    "any",
    "x86_64",
    "x86_64_v2",
    "x86_64_v3",
    "x86_64_v4",
    "amd64",
    "ia32e",
    "i386",
    "i486",
    "i586",
    "i686",
    "athlon",
    "aarch64",
    "armv6hl",
    "armv7hl",
    "armv7l",
    "ppc64",
    "ppc64le",
    "s390x",
    "riscv64",
    "loongarch64",
];

impl PackageId {
    pub fn is_kernel(&self) -> bool {
        super::impact::is_kernel(self.name())
    }

    /// Returns the package name without the version and the architecture, e.g. `bash`.
    pub fn name(&self) -> &str {
        match &self.0.form {
            NameForm::Rpm { name, .. } | NameForm::Debian { name, .. } => name,
        }
    }

    /// Returns the full version, including the epoch and the release, e.g. `2:8.0-19.el8`.
    pub fn version(&self) -> String {
        match &self.0.form {
            NameForm::Debian { version, .. } => version.clone(),
            NameForm::Rpm {
                epoch,
                version,
                release,
                ..
            } => match epoch {
                Some(epoch) => format!("{epoch}:{version}-{release}"),
                None => format!("{version}-{release}"),
            },
        }
    }

    /// Compares only the versions of two builds, by the rules of dpkg or rpm. Arch Linux builds
    /// follow the rules of rpm, although pacman sorts `1.0rc1` before `1.0`.
    pub fn cmp_version(&self, other: &Self) -> Ordering {
        match (&self.0.form, &other.0.form) {
            (NameForm::Debian { version: a, .. }, NameForm::Debian { version: b, .. }) => {
                deb_version::compare_versions(a, b)
            }
            (NameForm::Rpm { .. }, NameForm::Rpm { .. }) => {
                rpm_version::rpm_evr_compare(&self.version(), &other.version())
            }
            _ => self.cmp(other),
        }
    }

    /// Returns the major version and the minor version, e.g. `(6, Some(12))` for `1:6.12.9-1`.
    /// Returns `None` if the version starts with a date or a letter.
    pub fn series(&self) -> Option<(u32, Option<u32>)> {
        const FIRST_YEAR: u32 = 1970;
        let number = |part: &str| {
            part.split(|c: char| !c.is_ascii_digit())
                .next()?
                .parse()
                .ok()
        };

        let version = self.version();
        let (_, version) = split_epoch(&version)?;
        let mut parts = version.split(['-', '+', '~']).next()?.split('.');
        let major = number(parts.next()?).filter(|major| *major < FIRST_YEAR)?;
        Some((major, parts.next().and_then(number)))
    }

    pub fn major_version(&self) -> Option<u32> {
        self.series().map(|(major, _)| major)
    }

    pub fn is_same_package(&self, other: &Self) -> bool {
        self.package() == other.package()
    }

    /// Orders builds by package, and the builds of a package from the oldest to the newest version.
    pub fn cmp_build(&self, other: &Self) -> Ordering {
        let by_package = self.package().cmp(&other.package());
        by_package.then_with(|| self.cmp_version(other))
    }

    pub fn package(&self) -> (&str, Option<&str>) {
        match &self.0.form {
            NameForm::Rpm { name, arch, .. } => (name, Some(arch)),
            NameForm::Debian { name, arch, .. } => (name, arch.as_deref()),
        }
    }

    pub(super) fn epoch(&self) -> Option<u32> {
        match &self.0.form {
            NameForm::Rpm { epoch, .. } => *epoch,
            NameForm::Debian { version, .. } => split_epoch(version)?.0,
        }
    }

    pub(super) fn version_without_epoch(&self) -> String {
        strip_epoch(&self.version()).to_owned()
    }

    /// Returns the upstream version without any suffix, e.g. `3.5.4` for `1:3.5.4+dfsg-1`.
    pub(crate) fn base_version(&self) -> &str {
        let (NameForm::Rpm { version, .. } | NameForm::Debian { version, .. }) = &self.0.form;
        let version = strip_epoch(version);
        version
            .split_once(['-', '+', '~'])
            .map_or(version, |(base, _)| base)
    }

    /// Returns true if no clone shares the allocation of this `PackageId`.
    pub(crate) fn is_only_owner(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }

    #[cfg(test)]
    pub(crate) fn shares_allocation(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    fn parse_rpm(s: &str) -> Result<NameForm, String> {
        let form = "must be NAME-VERSION-RELEASE.ARCH (e.g. bash-4.2.46-34.vl7.x86_64)";
        let mut parts = s.rsplitn(3, '-');
        let (Some(last), Some(evr), Some(name)) = (parts.next(), parts.next(), parts.next()) else {
            return Err(format!("{form} or NAME=VERSION (e.g. bash=5.2.15-2+b8)"));
        };
        let Some((release, arch)) = last
            .rsplit_once('.')
            .filter(|(_, arch)| RPM_ARCHES.contains(arch))
        else {
            return Err("must end with an architecture, e.g. bash-4.2.46-34.vl7.x86_64".into());
        };

        let (epoch, version) = split_epoch(evr).ok_or("the epoch must be a number")?;
        // The allowed characters are from ALLOWED_CHARS_NAME and ALLOWED_CHARS_VERREL in rpm's
        // build/parsePreamble.c and rpmbuild_internal.h.
        if !name.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
            || !consists_of(name, "-._+")
        {
            return Err(format!("'{name}' is not a valid RPM package name"));
        }
        if version.is_empty()
            || release.is_empty()
            || !consists_of(version, "._+~^")
            || !consists_of(release, "._+~^")
        {
            return Err(form.into());
        }

        let text = str::to_owned;
        Ok(NameForm::Rpm {
            name: text(name),
            epoch,
            version: text(version),
            release: text(release),
            arch: text(arch),
        })
    }

    fn parse_debian(name: &str, evr: &str) -> Result<NameForm, String> {
        let (name, arch) = match name.split_once(':') {
            Some((name, arch)) => (name, Some(arch)),
            None => (name, None),
        };

        // The rules are from the Debian Policy Manual, sections 5.6.7 (names) and 5.6.12
        // (versions).
        if name.len() < 2
            || !name.starts_with(is_lower_or_digit)
            || !name
                .chars()
                .all(|c| is_lower_or_digit(c) || "+-.".contains(c))
        {
            return Err(format!("'{name}' is not a valid Debian package name"));
        }
        if arch.is_some_and(|a| {
            !a.starts_with(is_lower_or_digit)
                || !a.chars().all(|c| is_lower_or_digit(c) || c == '-')
        }) {
            return Err("must have an architecture after ':', e.g. bash:amd64=5.2.15-2".into());
        }

        let (_, version) = split_epoch(evr).ok_or("the epoch must be a number")?;
        if !version.starts_with(|c: char| c.is_ascii_digit())
            || version.ends_with('-')
            || !consists_of(version, ".+~-")
        {
            return Err("must have a valid Debian version, e.g. bash=5.2.15-2+b8".into());
        }

        Ok(NameForm::Debian {
            name: name.to_owned(),
            arch: arch.map(str::to_owned),
            version: evr.to_owned(),
        })
    }
}

/// Returns the name under which advisories list a source package. Signed kernels and Ubuntu's
/// kernel metapackages have source packages of their own.
pub fn advisory_name(source: &str) -> &str {
    if source.starts_with("linux-signed") || source.starts_with("linux-meta") {
        "linux"
    } else {
        source
    }
}

/// Returns true for the source package of the kernel in Debian, Ubuntu, RHEL or SUSE. Headers and
/// tools are built from the same source.
pub fn is_kernel_source(source: &str) -> bool {
    matches!(advisory_name(source), "linux" | "kernel" | "kernel-source")
}

/// Maximum length of a package name with version, in bytes. No real package reaches this limit. The
/// limit exists because etcd stores an entire package list in a single value.
const MAX_LENGTH: usize = 255;

fn consists_of(text: &str, symbols: &str) -> bool {
    text.chars()
        .all(|c| c.is_ascii_alphanumeric() || symbols.contains(c))
}

fn is_lower_or_digit(c: char) -> bool {
    c.is_ascii_lowercase() || c.is_ascii_digit()
}

fn strip_epoch(evr: &str) -> &str {
    evr.split_once(':').map_or(evr, |(_, version)| version)
}

fn split_epoch(evr: &str) -> Option<(Option<u32>, &str)> {
    match evr.split_once(':') {
        None => Some((None, evr)),
        Some((epoch, version)) => {
            let number = epoch
                .parse()
                .ok()
                .filter(|n: &u32| *n < 1_000_000_000 && n.to_string() == epoch)?;
            Some((Some(number), version))
        }
    }
}

impl FromStr for PackageId {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        if s.len() > MAX_LENGTH {
            return Err(InvalidInput::new(
                "package",
                s,
                format!("must have at most {MAX_LENGTH} characters"),
            ));
        }
        let form = match s.split_once('=') {
            Some((name, version)) => Self::parse_debian(name, version),
            None => Self::parse_rpm(s),
        };
        form.map(|form| Self(Arc::new(HashedName::of(form))))
            .map_err(|reason| InvalidInput::new("package", s, reason))
    }
}

impl fmt::Display for PackageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0.form {
            NameForm::Rpm {
                name,
                epoch,
                version,
                release,
                arch,
            } => {
                write!(f, "{name}-")?;
                epoch.map_or(Ok(()), |e| write!(f, "{e}:"))?;
                write!(f, "{version}-{release}.{arch}")
            }
            NameForm::Debian {
                name,
                arch,
                version,
            } => {
                f.write_str(name)?;
                arch.as_ref().map_or(Ok(()), |a| write!(f, ":{a}"))?;
                write!(f, "={version}")
            }
        }
    }
}

text_type!(
    PackageId,
    pattern: concat!(
        "^((?P<name>[A-Za-z0-9_][A-Za-z0-9._+-]*)",
        "-(?P<version>((0|[1-9][0-9]{0,8}):)?[A-Za-z0-9._+~^]+)-(?P<release>[A-Za-z0-9._+~^]+)",
        r"\.(?P<arch>noarch|any|x86_64(_v[234])?|amd64|ia32e|i[3456]86|athlon",
        "|aarch64|armv6hl|armv7h?l|ppc64(le)?|s390x|riscv64|loongarch64)",
        "|(?P<debian>[a-z0-9][a-z0-9+.-]+(:[a-z0-9][a-z0-9-]*)?)",
        "=((0|[1-9][0-9]{0,8}):)?[0-9]([A-Za-z0-9.+~-]*[A-Za-z0-9.+~])?)$"
    ),
    max: MAX_LENGTH,
    "Package name and exact version. For RPM and pacman, use NAME-VERSION-RELEASE.ARCH, e.g. \
     bash-4.2.46-34.vl7.x86_64. For Debian packages, use NAME=VERSION."
);
