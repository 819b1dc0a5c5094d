# Sends random writes, discards and zeroings to a device or a file, and compares what it reads with a model. All I/O is direct.
#
#   model.pl run TARGET SEED      prints the model that it ends with
#   model.pl check TARGET MODEL   compares every byte
#
# The model has one byte for each sector: the number of the write that filled it, or 0 for zeros. Lengths and offsets count sectors.
use strict;
use warnings;
use Fcntl;
use IO::Handle;
use List::Util qw(max min shuffle);

use constant { SECTOR => 512, MIB => 2048, ZVOL_BLOCK => 32, SIZE => 136 * 2048, PERIOD => 2053 };
use constant { DIRECT => 0x4000, PREAD => 17, PWRITE => 18, FALLOCATE => 285 };
use constant { BLKDISCARD => 0x1277, BLKZEROOUT => 0x127f, PUNCH_HOLE => 0x03, ZERO_RANGE => 0x11 };

my ($verb, $target, $argument) = @ARGV;
sysopen(my $file, $target, O_RDWR | O_CREAT | DIRECT) or die "open $target: $!\n";
my $model = "\0" x SIZE;

# Direct I/O needs memory that begins at a page.
my $buffer = '';
vec($buffer, 128 * MIB * SECTOR + 4096, 8) = 0;
my $start = unpack('Q', pack('P', $buffer));
my $padding = -$start % 4096;

# The period is a prime, so data that has moved by a round number of sectors differs.
my $pattern = join('', map { sprintf("%015d\n", $_) x 32 } 1 .. PERIOD) x 2;

# At most one MiB of what a write puts at an offset.
sub content {
    my ($write, $at, $length) = @_;
    return "\0" x ($length * SECTOR) unless $write;
    return substr($pattern, ($at + 7 * $write) % PERIOD * SECTOR, $length * SECTOR);
}

sub transfer {
    my ($call, $at, $length) = @_;
    my $done = syscall($call, fileno($file), $start + $padding, $length * SECTOR, $at * SECTOR);
    $done == $length * SECTOR or die "system call $call at sector $at returned $done: $!\n";
}

sub read_at {
    my ($at, $length) = @_;
    transfer(PREAD, $at, $length);
    return substr($buffer, $padding, $length * SECTOR);
}

sub note {
    my ($write, $at, $length) = @_;
    substr($model, $at, $length, chr($write) x $length);
}

sub write_at {
    my ($write, $at, $length) = @_;
    for (my $done = 0; $done < $length; $done += MIB) {
        my $piece = content($write, $at + $done, min(MIB, $length - $done));
        substr($buffer, $padding + $done * SECTOR, length($piece), $piece);
    }
    transfer(PWRITE, $at, $length);
    note($write, $at, $length);
}

# The runs of equal bytes in a part of the model, each as the number of the write and a length.
sub runs {
    my ($part) = @_;
    my @runs;
    while (length $part) {
        my $first = quotemeta substr($part, 0, 1);
        $part =~ /^$first+/;
        push @runs, [ord($part), $+[0]];
        substr($part, 0, $runs[-1][1], '');
    }
    return @runs;
}

sub compare {
    my ($at, $length) = @_;
    my $found = read_at($at, $length);
    for my $run (runs(substr($model, $at, $length))) {
        my ($write, $count) = @$run;
        substr($found, 0, $count * SECTOR, '') eq content($write, $at, $count)
            or die "$count sectors at $at lack " . ($write ? "write $write" : 'their zeros') . "\n";
        $at += $count;
    }
}

# Returns whether the request was confirmed.
sub clear {
    my ($kind, $at, $length) = @_;
    my @range = ($at * SECTOR, $length * SECTOR);
    my $packed = pack('QQ', @range);
    my $ioctl = { discard => BLKDISCARD, zeroout => BLKZEROOUT }->{$kind};
    return 1 if $ioctl && ioctl($file, $ioctl, $packed);
    return 1 if !$ioctl && syscall(FALLOCATE, fileno($file), $kind eq 'punch' ? PUNCH_HOLE : ZERO_RANGE, @range) == 0;
    # Devices need not punch holes, and files need not zero ranges. Everything else must work.
    $!{EOPNOTSUPP} && $kind eq (-b $file ? 'punch' : 'zero-range') or die "$kind: $!\n";
    return 0;
}

# ZFS frees whole blocks. In the others, a sector may keep its data.
sub note_discard {
    my ($at, $length) = @_;
    my $end = $at + $length;
    my $first = min($end, $at + -$at % ZVOL_BLOCK);
    my $last = max($first, $end - $end % ZVOL_BLOCK);
    note(0, $first, $last - $first);
    for my $edge (grep { $_->[1] } [$at, $first - $at], [$last, $end - $last]) {
        note(0, @$edge) if read_at(@$edge) eq content(0, @$edge);
    }
}

sub request {
    my ($number, $kind, $length) = @_;
    my $at = 1 + int(rand(SIZE - $length - 1));
    print STDERR "$number: $kind of $length sectors at $at\n";
    # Markers lie across both ends of the range, and in it. So there is always data that a short request leaves, or a long one destroys.
    my @markers = map { $at - 1 + $_ } $length, map { $_ * 8 * MIB } 0 .. $length / (8 * MIB);
    if ($kind eq 'write') {
        write_at($number, $at, $length);
    } else {
        write_at($number, $_, 2) for @markers;
        if (clear($kind, $at, $length)) {
            $kind eq 'discard' ? note_discard($at, $length) : note(0, $at, $length);
        }
    }
    compare($_, 2) for @markers;
}

if ($verb eq 'run') {
    srand($argument);
    -b $file or truncate($file, SIZE * SECTOR) or die "truncate: $!\n";
    my @kinds = ('write', 'punch', 'zero-range', -b $file ? ('discard', 'zeroout') : ());
    my @requests;
    for my $kind (@kinds) {
        my @lengths = (1, 128 * MIB, 32 * MIB + 1 + int(rand(16 * MIB)), map { int(2**rand(14)) } 1 .. 12);
        push @requests, map { [$kind, $_] } @lengths;
    }
    my $number = 0;
    request(++$number, @$_) for shuffle(@requests);
    $file->sync or die "fsync: $!\n";
    print join(',', map { join(':', @$_) } runs($model));
} else {
    $model = join('', map { /(\d+):(\d+)/; chr($1) x $2 } split(/,/, $argument));
    length($model) == SIZE or die "the model is incomplete\n";
    compare($_ * MIB, MIB) for 0 .. SIZE / MIB - 1;
}
