#!/usr/bin/perl
# Writes numbered records as a database does, or checks them. Perl, because every Debian has it, and a shell cannot keep a file
# open without flushing it.
#
#   records.pl write TARGET NOTES    begins with the first record; NOTES is a folder with flags for this program, and its counts
#   records.pl resume TARGET NOTES   continues behind the records that are there
#   records.pl cache TARGET COUNT    adds COUNT records to the page cache only, and prints how many there are then
#   records.pl count TARGET          prints how many records there are before the first wrong one
#
# TARGET is a device or a folder. In a folder, the records are in one file, and every fourth is also a new file. The file `unsynced`
# has a line for each record and never gets an fsync, so it is complete only after a clean unmount.
use strict;
use warnings;
use Fcntl;
use IO::Handle;

my ($verb, $target, $argument) = @ARGV;
my ($LINE, $SIZE, $PREALLOCATED, $O_DIRECT, $SYNC_FILE_RANGE, $WRITE_AND_WAIT) = (32, 8192, 2048, 0x4000, 277, 6);
stat $target or die "stat $target: $!\n";
my $has_files = -d _;
# Like a container, it keeps its filesystem if the mount point is taken away.
!$has_files or chdir $target or die "chdir $target: $!\n";
my $data = $has_files ? 'records' : $target;

sub line { sprintf("%031d\n", $_[0]) }
sub record { line($_[0]) x ($SIZE / $LINE) }
sub has_file { $has_files && $_[0] % 4 == 3 }
sub has_flag { -e "$argument/$_[0]" }

sub open_file {
    my ($path, $flags) = @_;
    sysopen(my $file, $path, $flags) or die "open $path: $!\n";
    return $file;
}

sub write_at {
    my ($file, $offset, $bytes) = @_;
    my $length = length $bytes;
    # O_DIRECT needs memory that begins at a page.
    my $buffer = "\0" x ($length + 4096);
    vec($buffer, 0, 8) = 1;
    my $start = (4096 - unpack('J', pack('p', $buffer)) % 4096) % 4096;
    substr($buffer, $start, $length, $bytes);
    sysseek($file, $offset, 0) && (syswrite($file, $buffer, $length, $start) // 0) == $length or die "write: $!\n";
}

# Writes a record, and returns its new file if it has one.
sub write_record {
    my ($file, $number) = @_;
    write_at($file, $number * $SIZE, record($number));
    return unless has_file($number);
    my $own = open_file($number, O_WRONLY | O_CREAT);
    write_at($own, 0, record($number));
    return $own;
}

# Sends dirty pages to the device without a flush, as the kernel does after some seconds.
sub write_back {
    syscall($SYNC_FILE_RANGE, fileno($_), 0, 0, $WRITE_AND_WAIT) == 0 or die "sync_file_range: $!\n" for @_;
}

sub note {
    my ($name, $count) = @_;
    my $file = open_file("$argument/next", O_WRONLY | O_CREAT | O_TRUNC);
    syswrite($file, "$count\n") && rename("$argument/next", "$argument/$name") or die "note $name: $!\n";
}

sub milliseconds {
    sysread(open_file('/proc/uptime', O_RDONLY), my $text, 64);
    return int(1000 * (split ' ', $text)[0]);
}

# Counts the pieces at the beginning of a file that are right. A missing file has none.
sub count_in {
    my ($path, $size, $is_right) = @_;
    sysopen(my $file, $path, O_RDONLY) or return $!{ENOENT} ? 0 : die "open $path: $!\n";
    for (my $number = 0; ; $number++) {
        defined sysread($file, my $found, $size) or die "read $path: $!\n";
        return $number unless $is_right->($number, $found);
    }
}

sub count_records {
    count_in($data, $SIZE, sub {
        my ($number, $found) = @_;
        $found eq record($number) && (!has_file($number) || count_in($number, $SIZE, sub { $_[1] eq $found }));
    });
}

sub write_records {
    my $count = $verb eq 'resume' ? count_records() : 0;
    note('found', $count);
    note('found-unsynced', $has_files ? count_in('unsynced', $LINE, sub { $_[1] eq line($_[0]) }) : $count);
    # After an error, the last records may be only in the page cache, and no later fsync would write them.
    $count = $count > 16 ? $count - 16 : 0 if has_flag('rewrite');
    my $cached = open_file($data, O_RDWR | O_CREAT);
    my $direct = open_file($data, O_RDWR | $O_DIRECT);
    my $lines = $has_files && $verb eq 'resume' && open_file('unsynced', O_WRONLY | O_CREAT);
    # Overwrites need no commit of the journal, which would flush the volume.
    if ($has_files && $verb eq 'write') {
        syswrite($cached, "\0" x ($SIZE * $PREALLOCATED)) && $cached->sync or die "fill $data: $!\n";
    }
    my @folder = $has_files ? (open_file('.', O_RDONLY)) : ();
    my @new_files;
    my $confirmed = $count;
    my $sync = sub {
        $_->sync or die "fsync: $!\n" for $cached, @folder, splice(@new_files);
        note('confirmed', $confirmed = $count);
    };
    my $pauses = open_file("$argument/pauses", O_WRONLY | O_CREAT | O_APPEND);
    my $took = 0;
    while (has_flag('run')) {
        # Slow writers back off on a busy machine, or a few of them would starve its kubelet.
        select(undef, undef, undef, !has_flag('slow') ? 0.2 : $took > 250 ? 4 : 0.8);
        next if $confirmed && has_flag('rest');
        my $may_sync = has_flag('sync');
        my $begin = milliseconds();
        # Without an fsync, it stops after some records: it must not run out of file descriptors.
        if ($count < $confirmed + 64) {
            write_at($lines, $count * $LINE, line($count)) if $lines;
            my @new = write_record($count % 2 ? $cached : $direct, $count);
            write_back($count % 2 ? $cached : (), @new);
            push @new_files, @new;
            note('written', ++$count);
        }
        $sync->() if $may_sync && $count >= $confirmed + 8;
        $took = milliseconds() - $begin;
        syswrite($pauses, "$took\n");
    }
    $sync->() if has_flag('finish');
}

if ($verb eq 'count') {
    print count_records(), "\n";
} elsif ($verb eq 'cache') {
    my $count = count_records();
    my $file = open_file($data, O_WRONLY | O_CREAT);
    write_record($file, $count++) for 1 .. $argument;
    print "$count\n";
} else {
    write_records();
}
