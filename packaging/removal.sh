# shellcheck shell=sh
# Distinguishes a package's agent from one of the install line or an archive, which use the same units and directories.
# The packages' scripts contain a copy of this file, because a purge runs after the package's files are gone.
# rpm would expand a percent sign here. PROGRAM is the package's program; NAME is its agent's unit, user and directory.
units=/etc/systemd/system

# Prints the command of a unit that was not installed by a package.
command_of() { # command_of UNIT
    grep -hs '^ExecStart=.' "$units/$1.service" "/usr/local/lib/systemd/system/$1.service" | head -n 1 | tr -d '"'
}
runs() { command_of "$1" | grep -q "^ExecStart=$2 "; }               # runs UNIT PROGRAM
foreign_unit() { [ -n "$(command_of "$1")" ] && ! runs "$1" "$2"; } # foreign_unit UNIT PROGRAM

own_units() { # own_units NAME PROGRAM
    foreign_unit "$1" "$2" || echo "$1.service"
    # `palyra-agent install --system` writes this unit, also for the package's program.
    if [ "$1" != palyra-node ] && runs palyra-node "$2"; then echo palyra-node.service; fi
    if runs palyra-runner@ "$2"; then echo palyra-runner.socket; fi
}

# Succeeds if /var/lib/NAME holds a node that is not clearly the package's. A deleted identity cannot be restored.
foreign_node() { # foreign_node NAME PROGRAM
    [ -e "/var/lib/$1/PALYRA-NODE" ] || return 1
    for unit in palyra-node palyra-agent; do
        if command_of $unit | grep -qE "[ =]/var/lib/$1/?( |\$)"; then
            foreign_unit $unit "$2"
            return
        fi
    done
    [ -z "$(find "/var/lib/$1/." -prune -user "$1" 2>/dev/null)" ] || return 1
    # Another user owns the directory. That is an agent in the background, unless the package's unit runs as that user.
    foreign_unit "$1" "$2" && return
    ! grep -qs '^ *User *=' "$units/$1.service.d"/*.conf &&
        ! readlink "$units"/*.wants/"$1.service" | grep -qE '^(/usr)?/lib/'
}

stop_node() { # stop_node NAME PROGRAM
    for unit in $(own_units "$@"); do systemctl stop "$unit" || true; done
}

# dpkg deletes the capabilities file at a purge, and an agent that names a missing file does not start.
save_capabilities() { # save_capabilities PROGRAM FILE
    if { foreign_unit palyra-node "$1" || foreign_node palyra-node "$1" || foreign_node palyra-agent "$1"; } &&
        grep -qsF "$2" $units/palyra-node.service /var/lib/palyra-*/node.toml /var/lib/palyra-*/run/started.json; then
        [ ! -e "$2" ] || ln -f "$2" "$2.in-use"
    fi
}
restore_capabilities() { # restore_capabilities FILE
    if [ -e "$1" ]; then rm -f "$1.in-use"; elif [ -e "$1.in-use" ]; then mv "$1.in-use" "$1"; fi
}

purge_node() { # purge_node NAME PROGRAM
    if foreign_node "$@"; then
        echo "Keeping /var/lib/$1, which belongs to an agent that this package did not install."
    else
        # A volume that is mounted here can only be emptied.
        rm -rf "/var/lib/${1:?}" || true
    fi
    for unit in $(own_units "$@"); do
        rm -f "$units"/*.wants/"$unit" "$units/$unit.d/zz-managed.conf" "$units/$unit.d/options.conf"
        rmdir "$units/$unit.d" 2>/dev/null || true
    done
    if runs palyra-runner@ "$2"; then
        rm -rf /var/lib/palyra-runner /etc/palyra-originals $units/.palyra-reserve || true
        rm -f /etc/palyra/runner.toml /etc/palyra/capabilities.d/standard.toml /etc/palyra/capabilities.d/checks.toml \
            $units/palyra-runner.socket $units/palyra-runner@.service
        rmdir "$units"/palyra-*.service.wants 2>/dev/null || true
        rmdir /etc/palyra/capabilities.d /etc/palyra 2>/dev/null || true
    fi
}
