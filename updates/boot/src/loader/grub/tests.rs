//! Reads configurations with the structure that Debian, Ubuntu and RHEL generate.

use super::*;
use crate::loader::entry::DefaultEntry::{Kernel, Other, Unknown};

const HEADER: &str = r#"
if [ -s $prefix/grubenv ]; then load_env; fi
if [ "$initrdfail" = 1 ]; then set next_entry="$prev_entry"; fi
if [ "$next_entry" ]; then
  set default="$next_entry"; set next_entry=; save_env next_entry
else
  set default="$saved_entry"
fi
function savedefault { saved_entry="$chosen"; }
if loadfont unicode; then set gfxmode=auto; fi
"#;

/// Selects the second entry when the boot counter reaches zero.
const BOOT_COUNTER: &str = r#"
if [ -n "$boot_counter" -a "$boot_success" = 0 ]; then
  if [ "$boot_counter" = 0 -o "$boot_counter" = -1 ]; then
    set default=1
  else
    decrement boot_counter
  fi
fi
"#;

const MENU: &str = r#"
menuentry 'Linux' --class os --id gnulinux-simple { linux /vmlinuz-6.2; }
submenu 'It'\''s {more}' $menuentry_id_option more {
  menuentry "New" --id=gnulinux-6.2-advanced {
    if [ "$initrdfail" = 1 ]; then
      linux /vmlinuz-6.2 ro; initrd /initrd.img-6.2 # The second attempt.
    else
      linux /vmlinuz-6.2 ro panic=-1
    fi
    initrdfail
  }
  menuentry --id gnulinux-6.1-advanced Old {
    linux ($root)/vmlinuz-6.1 ro
    initrdfail
  }
}
menuentry Windows { chainloader +1; }
if [ "$grub_platform" = efi ]; then menuentry Firmware { fwsetup; }; fi
"#;

const FOOTER: &str = r"
if [ -f $config_directory/custom.cfg ]; then source $config_directory/custom.cfg; fi
";

/// `scripts` are the other files in GRUB's directory.
fn grub(config: &str, environment: &str, scripts: &[(&str, &str)]) -> Grub {
    let scripts = scripts.iter().copied().chain([("grub.cfg", config)]);
    let files = Files {
        directory: "/boot/grub2".into(),
        scripts: scripts
            .map(|(name, text)| (name.to_owned(), text.to_owned()))
            .collect(),
    };
    Grub::new("grub2", &files, parse_environment(environment))
}

fn with_section(section: &str, environment: &str) -> Grub {
    let config = format!("{HEADER}{section}{MENU}{FOOTER}");
    grub(&config, environment, &[("pin.cfg", "default=1\\>1")])
}

fn kernel(release: &str) -> DefaultEntry {
    Kernel(release.into())
}

#[test]
fn the_default_follows_from_the_statements_that_run() {
    let pin = "set default='more>Old'";
    for (section, expected) in [
        (String::new(), kernel("6.2")),
        (format!("# {pin}"), kernel("6.2")),
        (format!("echo \"\n{pin}\n\""), kernel("6.2")),
        (format!("function f {{\n{pin}\n}}"), kernel("6.2")),
        (format!("if [ $unset ]; then\n{pin}\nfi"), kernel("6.2")),
        ("source $prefix/missing.cfg".into(), kernel("6.2")),
        (pin.into(), kernel("6.1")),
        (
            format!("if [ -z \"$unset\" ]; then {pin}; fi"),
            kernel("6.1"),
        ),
        ("source $prefix/pin.cfg".into(), kernel("6.1")),
        ("set default=Windows".into(), Other),
        ("set default=Firmware".into(), Unknown),
        ("set default=$grub_cpu".into(), Unknown),
        (format!("if cpuid -l; then {pin}; fi"), Unknown),
        (format!("for x in 1; do {pin}; done"), Unknown),
        (format!("function f {{ {pin}; }}; f"), Unknown),
        (
            format!("probe --set=x -u a; if [ $x ]; then {pin}; fi"),
            Unknown,
        ),
        ("function f { f; f; }; f".into(), Unknown),
        ("if cpuid -l; then menuentry A { a; }; fi".into(), Unknown),
        ("source /elsewhere.cfg".into(), Unknown),
        ("configfile $prefix/pin.cfg".into(), Unknown),
        ("if true; then".into(), Unknown),
    ] {
        let found = with_section(&section, "").default_entry(&[]);
        assert_eq!(found, expected, "{section}");
    }
}

#[test]
fn the_snapshot_menu_of_suse_leaves_the_default_known() {
    let root = tempfile::tempdir().unwrap();
    let machine = Machine::at(root.path());
    let section = format!("if [ -f {SNAPSHOT_MENU} ]; then source {SNAPSHOT_MENU}; fi");
    let config = format!("{HEADER}{MENU}{FOOTER}{section}");
    machine.fs.create_dir_all("/boot/grub2").unwrap();
    machine.fs.write("/boot/grub2/grub.cfg", config).unwrap();

    let default = || {
        let files = read_files(&machine, Path::new("/boot/grub2")).unwrap();
        Grub::new("grub2", &files, BTreeMap::new()).default_entry(&[])
    };
    assert_eq!(default(), kernel("6.2"));

    machine.fs.create_dir_all("/.snapshots").unwrap();
    for (menu, expected) in [
        ("submenu Snapshots { source /.snapshots/1/a.cfg; }", "6.2"),
        ("set default='more>Old'", "6.1"),
    ] {
        machine.fs.write(SNAPSHOT_MENU, menu).unwrap();
        assert_eq!(default(), kernel(expected), "{menu}");
    }
}

#[test]
fn a_one_time_boot_does_not_change_the_default() {
    for environment in ["next_entry=Windows", "initrdfail=1\nprev_entry=Windows"] {
        let found = with_section("", environment).default_entry(&[]);
        assert_eq!(found, kernel("6.2"), "{environment}");
    }
}

#[test]
fn the_boot_counter_of_rhel_applies_only_after_it_has_run_out() {
    let entry = |id: &str, release: &str| Entry {
        id: format!("{id}-{release}"),
        kernel: release.into(),
        text: format!("title Linux {release}"),
        file: None,
        loads_initramfs: true,
    };
    let entries = [entry("1f", "6.3"), entry("1f", "6.2"), entry("2e", "6.1")];
    let config = format!("{HEADER}{BOOT_COUNTER}insmod blscfg\nblscfg{FOOTER}");

    for (environment, expected) in [
        ("saved_entry=1f-6.2\nboot_success=0", "6.2"),
        ("saved_entry=1f-6.2\nboot_success=0\nboot_counter=2", "6.2"),
        ("saved_entry=1f-6.2\nboot_success=1\nboot_counter=0", "6.2"),
        ("saved_entry=1f-6.2\nboot_success=0\nboot_counter=0", "6.3"),
        ("saved_entry=Linux 6.3", "6.3"),
        ("saved_entry=removed", "6.1"),
    ] {
        let grub = grub(&config, environment, &[]);
        assert_eq!(
            grub.default_entry(&entries),
            kernel(expected),
            "{environment}"
        );
        assert_eq!(grub.override_obstacle(&entries), None);
        assert_eq!(grub.untested(), None);
    }
}

#[test]
fn a_later_assignment_defeats_the_one_time_boot_or_the_override() {
    let plain = with_section(BOOT_COUNTER, "");
    assert!(plain.has_one_time_boot());
    assert_eq!(plain.override_obstacle(&[]), None);

    let config = format!("{HEADER}{MENU}{FOOTER}");
    let custom = grub(&config, "", &[(CUSTOM, "set default=0")]);
    assert!(!custom.has_one_time_boot());
    assert_eq!(custom.override_obstacle(&[]), None);

    let last = grub(&format!("{config}set default=0"), "", &[]);
    assert!(last.override_obstacle(&[]).unwrap().contains("custom.cfg"));
}

#[test]
fn only_a_password_in_force_protects_the_menu() {
    let section = "if [ -f $prefix/user.cfg ]; then set superusers=root; fi";
    let config = format!("{HEADER}{section}{MENU}{FOOTER}");
    assert_eq!(grub(&config, "", &[]).override_obstacle(&[]), None);

    let protected = grub(&config, "", &[("user.cfg", "")]);
    assert!(
        protected
            .override_obstacle(&[])
            .unwrap()
            .contains("password")
    );
}

#[test]
fn each_branch_of_a_trial_entry_has_the_parameters() {
    let entries = menu::entries(&with_section("", "").ordinary.items);
    let found: Vec<_> = entries
        .iter()
        .map(|entry| (entry.id.as_str(), entry.loads_initramfs))
        .collect();
    assert_eq!(
        found,
        [
            ("more>gnulinux-6.2-advanced", true),
            ("more>gnulinux-6.1-advanced", false)
        ]
    );

    let commands = menu::trial_boot_commands(&entries[0].text, "trial").unwrap();
    assert!(syntax::parse(&commands).is_some(), "{commands}");
    assert_eq!(commands.matches(" trial; then reboot; fi").count(), 2);
    assert!(commands.contains("if ! initrd /initrd.img-6.2; then reboot; fi # The"));
}
