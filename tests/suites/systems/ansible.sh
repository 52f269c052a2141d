# shellcheck shell=bash disable=SC2154,SC2016
# Reads `palyra node ls -o ansible` with two versions of Ansible. 2.19 reads tagged YAML values differently from 2.18.

ansible_versions=(2.18.19 2.19.15)
# YAML would read these as an invalid date, a boolean and an octal number.
ambiguous_names=(2026-13-01 no 0123)

install_ansible() { # install_ansible VERSION DIRECTORY
    [ ! -x "$2/bin/ansible" ] || return 0
    python3 -m venv "$2" && "$2/bin/pip" install -q "ansible-core==$1"
}

# Enrols nodes with these names. They need not stay online.
enrol_ambiguous_names() {
    local name
    says '' palyra pairing key create names --uses 3 --approve --file names.key
    for name in "${ambiguous_names[@]}"; do
        start agent bin/palyra node run --data-dir "node-$name" --ticket-file names.key --name "$name"
        await 120 "a job on $name" palyra node invoke "$name" echo --timeout 5s
        stop agent
        says '' palyra node label "$name" country=no store=0123 release=1.10 'note={{ 6*7 }}' 0123=no '{{7*8}}=key'
    done
}

reads_inventory() { # reads_inventory PROGRAM FILE
    local -x LC_ALL=C.UTF-8 ANSIBLE_HOME=$run/.ansible ANSIBLE_INVENTORY_UNPARSED_FAILED=true
    local name variable values=''
    for variable in inventory_hostname palyra_name ansible_host palyra_labels.{country,store,release,note}; do
        values+="{{ $variable }}|"
    done
    "$1" -i "$2" 'country_no:&_0123_no' -m debug -a "msg='$values'" </dev/null 2>&1 | cat >ansible.log ||
        { cat ansible.log; return 1; }
    for name in "${ambiguous_names[@]}"; do
        says "\"$name|$name|$name.palyra|no|0123|1.10|{{ 6\*7 }}|\"" cat ansible.log
    done
    lacks '\b56\b' "$1" -i "$2" no -m debug -a 'msg={{ palyra_labels | dict2items }}' </dev/null
}

ansible_inventory() {
    local version tools file
    enrol_ambiguous_names
    for version in "${ansible_versions[@]}"; do
        tools=${XDG_CACHE_HOME:-$HOME/.cache}/palyra/tools/ansible-$version
        if ! install_ansible "$version" "$tools" >pip.log 2>&1; then
            echo "skipped: systems: ansible-core $version cannot be installed: $(tail -n 1 pip.log)"
            continue
        fi
        for file in fleet.yml inventory.yaml fleet.json hosts; do
            palyra node ls -l country=no -o ansible >$file 2>warnings.log
            reads_inventory "$tools/bin/ansible" $file
        done
        echo "ansible-core $version kept every name and label as text"
    done
}
