export default { flows: { idle() {} } };
