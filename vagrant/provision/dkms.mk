# Shortens the build of ZFS for the lab's image. Every make reads this file first, because the variable MAKEFILES names it.
# The modules stay the same, apart from the order of some instructions.

# The image keeps no debug information, so none needs to be made.
override CONFIG_DEBUG_INFO :=
override CONFIG_DEBUG_INFO_BTF_MODULES :=

# Much of the compiler's time goes to the kernel's headers. These options save it the bookkeeping for macros, and collecting garbage.
# The script saves it reading the same headers again and again.
KCFLAGS := -ftrack-macro-expansion=0 --param=ggc-min-heapsize=524288
%.o: override CC := bash /precompile.sh $(CC)

# ZFS' configure builds hundreds of modules to probe the kernel, and sets this variable for them. It checks only that their files
# exist. Once a probe has passed modpost, nothing can fail any more, so an empty file will do.
ifeq ($(KBUILD_MODPOST_WARN),yes)
%.ko: %.o
	touch $@
endif
