// The path of the binary. npm installs only the package for this platform.
module.exports = require.resolve(`tollkeeper-server-${process.platform}-${process.arch}/tollkeeper`);
